//! Services of the operating system that all kinds of processes need: random numbers, standard
//! error, replaced files, the limit on open files, the id of the executable, and the identity and
//! the rights of local users.

pub(crate) mod build;
pub(crate) mod entropy;
pub mod file_watch;
pub mod local_user;
pub mod log_output;
pub mod open_files;
pub mod trusted;
