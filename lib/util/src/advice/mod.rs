//! Completes the commands that messages recommend, so that the user can paste them into a shell.
//!
//! A message contains its command in backticks and in the shortest form, such as `skiff lab up`.
//! Some commands act on the same cluster, lab or lesson as the running command. The process
//! declares these commands at startup (see the module `scope`). [`complete`] then adds sudo, the
//! binary's path and the necessary flags to them. Other commands are left unchanged, because they
//! are often meant for another machine.
//!
//! This module reads the process's arguments, environment variables and user. It runs no commands.

mod scope;
mod shell;

pub use scope::{Scope, complete, complete_remedy, declare};
pub use shell::{
    DATA_DIR, DOCKER_SOCKET, LAB_DIR, LEARN_DIR, PathFlag, as_root, as_user, is_root, needs_sudo,
    program, quote, repeat_with_sudo, shown_arguments, sudo_user,
};
