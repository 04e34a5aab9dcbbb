//! `skiff learn`: lessons that set up a lab, state a task, and check the cluster's real state.
//!
//! A `lesson` is a folder of plain files; the `catalog` has those of `lessons/` and reads a
//! teacher's. The `commands` keep their `progress` in one directory, where the `runner` also
//! has its lab and runs the lesson's scripts. Pods run `app` and `fetch` from the [`image`].
//!
//! The crate knows neither Kubernetes nor Docker: it runs `skiff lab` and `skiffctl` as the
//! learner does.

/// Prints a line, with the commands of `skiff learn` completed for the user's shell. A reader that
/// has left, such as `head`, is no reason to fail.
macro_rules! say {
    () => { say!("") };
    ($($text:tt)+) => {{
        use std::io::Write as _;
        let text = format!($($text)+);
        let text = $crate::show::complete_learn_commands(&text, skiff_advice::complete);
        let _ = writeln!(std::io::stdout(), "{text}");
    }};
}

mod args;
mod commands;

mod catalog;
mod lesson;
mod progress;
mod runner;
mod show;

mod app;
mod fetch;
pub mod image;

pub use args::LearnArgs;
pub use commands::run;
