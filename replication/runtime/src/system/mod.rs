//! Services of the operating system that all kinds of processes need: random numbers, standard
//! error, replaced files, and files that no other user can change.

pub mod entropy;
pub mod file_watch;
pub mod log_output;
pub mod trusted;
