//! The replicated table while nodes crash, pause or lose their links.

mod agreement;
mod availability;
mod compaction;
mod pause;
mod survival;
