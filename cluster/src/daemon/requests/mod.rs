//! Handles the requests of the command line (`operator`) and of other nodes (`rpc`).

pub(super) mod admission;
pub(super) mod operator;
pub(super) mod rpc;
