//! Clocks, log time, timers and events.

mod clocks;
mod log_time;
mod restores;
mod service;
mod timers_and_events;
