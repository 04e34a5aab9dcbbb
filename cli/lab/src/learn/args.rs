//! Command line of `skiff learn`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Parser, Subcommand};

pub(crate) const DEFAULT_DIR: &str = "/var/lib/skiff-learn";

/// Learn Kubernetes in lessons that set up a lab and check your work
#[derive(Debug, Parser)]
#[command(name = "learn")]
pub struct LearnArgs {
    /// Directory for the lab, your files and your progress
    #[arg(long, global = true, value_name = "DIR", env = "SKIFF_LEARN_DIR", default_value = DEFAULT_DIR)]
    pub(crate) dir: PathBuf,
    /// Path of Docker's socket
    #[arg(
        long,
        global = true,
        hide_short_help = true,
        value_name = "PATH",
        env = "SKIFF_DOCKER_SOCKET",
        default_value = "/var/run/docker.sock"
    )]
    pub docker_socket: PathBuf,
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the lessons and your progress (the default)
    List {
        /// A folder with a teacher's lessons [default: the built-in lessons]
        folder: Option<PathBuf>,
    },
    /// Set up a lesson and show its task; this replaces the running lesson
    Start {
        /// The lesson's name, number or folder [default: the next unsolved lesson]
        lesson: Option<String>,
    },
    /// Open a shell where skiffctl, kubectl and `skiff lab` use the lesson's lab
    Shell {
        /// A command to run instead of Bash, given after --
        #[arg(last = true)]
        command: Vec<OsString>,
    },
    /// Show a lesson's task
    Task {
        /// The lesson's name, number or folder [default: the running lesson]
        lesson: Option<String>,
    },
    /// Show one more hint
    Hint,
    /// Check your work, and exit with code 1 if the task is not solved
    Check {
        /// Repeat a failing check for up to this many seconds
        #[arg(long, value_name = "SECONDS", default_value_t = 0)]
        wait: u32,
    },
    /// Show a solution
    Solution {
        /// The lesson's name, number or folder [default: the running lesson]
        lesson: Option<String>,
        /// Also run the solution in the lesson's lab, and check the result
        #[arg(long, conflicts_with = "lesson")]
        apply: bool,
    },
    /// Show the source code of the Skiff function that a lesson is about
    Source {
        /// The lesson's name, number or folder [default: the running lesson]
        lesson: Option<String>,
    },
    /// Begin the running lesson again in a new lab
    Reset,
    /// Remove the lesson's lab
    Stop {
        /// Also remove your progress, your files and the lessons' images
        #[arg(long)]
        purge: bool,
    },
    /// Test lessons: the check must fail before the solution and pass after it
    Test {
        /// The names, numbers or folders of the lessons to test
        #[arg(required = true)]
        lessons: Vec<String>,
    },
    #[command(hide = true)]
    App(crate::learn::app::LessonWebServerArgs),
    #[command(hide = true)]
    Fetch(crate::learn::fetch::HttpFetchArgs),
    #[command(external_subcommand)]
    Other(Vec<String>),
}
