//! The replicated table while nodes crash, pause or lose their links.

mod availability;
