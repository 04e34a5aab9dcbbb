//! Implements `skiff learn`. Each lesson sets up a lab, states a task, and checks the real state of
//! the cluster.
//!
//! A `lesson` is a folder of plain files. The `catalog` contains the built-in lessons from
//! `lessons/`, and also reads a teacher's lessons. The `commands` keep the learner's `progress` in
//! one directory. The `runner` creates the lab in the same directory, and runs the lesson's
//! scripts. The lessons' pods run `app` and `fetch` from the [`image`].
//!
//! This module knows neither Kubernetes nor Docker. It runs `skiff lab` and `skiffctl`, as the
//! learner does.

/// Prints a line to standard output. Commands of `skiff learn` in the line are completed, so that
/// the user can paste them into the shell. Write errors are ignored, because a reader such as
/// `head` may close the pipe.
macro_rules! say {
    () => { say!("") };
    ($($text:tt)+) => { $crate::learn::show::say_styled(&[(skiff_util::console::Style::Plain, &format!($($text)+))]) };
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
