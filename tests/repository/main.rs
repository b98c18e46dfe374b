//! Checks the files of the repository: the structure of the source code, and that the documentation
//! matches the code.

mod api_docs;
mod builds;
mod docs;
mod imports;
mod sentences;
mod sources;
mod tidy;
