//! Access to the operating system: system calls, durable files, free space, devices and processes.
//! Nothing here depends on replication.

pub mod access;
pub(crate) mod block_device;
pub mod durable;
pub mod free_space;
pub mod fs_limits;
pub(crate) mod helper_command;
pub mod inode_flags;
pub(crate) mod kernel;
pub mod media;
pub(crate) mod probe_file;
pub mod process;
pub(crate) mod reserve;
pub mod resolved_dir;
pub mod selinux;
pub mod sys;
