//! The commands that every application has, one per module. The shared modules never import these.

mod bypass;
pub(crate) mod call;
pub(crate) mod cluster;
pub(crate) mod demo;
pub(crate) mod doctor;
pub(crate) mod key;
pub(crate) mod manual;
pub(crate) mod node;
pub(crate) mod record;
pub(crate) mod roles;
pub(crate) mod status;
pub(crate) mod up;
