//! Gives each test on a shared lab its own Kubernetes namespace for its objects.

use std::process::Command;
use std::time::Duration;

use crate::{Lab, Output, eventually, kubectl_in, read_back, run, skiffctl, words};

/// The timeout of the waits in this module.
const LIMIT: Duration = Duration::from_secs(60);

/// A Kubernetes namespace for one test. The namespace is deleted when this value is dropped.
pub struct Namespace<'a> {
    lab: &'a Lab,
    name: &'static str,
}

impl<'a> Namespace<'a> {
    /// Creates the namespace, and waits until it has its default ServiceAccount, which pods need.
    pub fn new(lab: &'a Lab, name: &'static str) -> Self {
        lab.kubectl(&["create", "namespace", name]).ok();
        let namespace = Self { lab, name };
        eventually("the default service account", LIMIT, || {
            namespace.kubectl("get serviceaccount default").result()
        });
        namespace
    }

    /// Returns the namespace `default`, which is not deleted. Its objects are kept for the next
    /// test.
    pub fn lasting(lab: &'a Lab) -> Self {
        Self { lab, name: "default" }
    }

    /// Returns the name of the namespace.
    pub fn name(&self) -> &str {
        self.name
    }

    /// Puts the flag `-n` for this namespace before `words`, unless `words` already contains `-n`.
    fn with_namespace_flag<'b>(&'b self, words: &[&'b str]) -> Vec<&'b str> {
        let flag = ["-n", self.name];
        let flag = if words.contains(&"-n") { &[][..] } else { &flag };
        [flag, words].concat()
    }

    /// Returns a command that runs `kubectl` in this namespace with these arguments.
    pub fn command(&self, words: &[&str]) -> Command {
        kubectl_in(&self.lab.kubeconfig(), &self.with_namespace_flag(words))
    }

    /// Runs `kubectl` in this namespace with these arguments.
    pub fn run(&self, words: &[&str]) -> Output {
        run(self.command(words), None)
    }

    /// Runs `kubectl` in this namespace. `line` contains the arguments, separated by spaces.
    pub fn kubectl(&self, line: &str) -> Output {
        self.run(&words(line))
    }

    /// Runs `kubectl` with `input` on its standard input.
    pub fn kubectl_with(&self, line: &str, input: &str) -> Output {
        run(self.command(&words(line)), Some(input))
    }

    /// Runs `skiffctl` in this namespace. `line` contains the arguments, separated by spaces.
    pub fn skiffctl(&self, line: &str) -> Output {
        run(skiffctl(&self.lab.kubeconfig(), &self.with_namespace_flag(&words(line))), None)
    }

    /// Runs `skiffctl` with `input` on its standard input.
    pub fn skiffctl_with(&self, line: &str, input: &str) -> Output {
        run(skiffctl(&self.lab.kubeconfig(), &self.with_namespace_flag(&words(line))), Some(input))
    }

    /// Repeats a `kubectl` command until `accept` returns true for its output, and returns that
    /// output.
    #[track_caller]
    pub fn wait(&self, what: &str, line: &str, accept: impl Fn(&str) -> bool) -> String {
        self.lab.wait(what, LIMIT, &self.with_namespace_flag(&words(line)), accept)
    }
}

impl Drop for Namespace<'_> {
    fn drop(&mut self) {
        // After a failure, keep the namespace. The whole lab is then removed, and it prints its
        // objects first.
        if !std::thread::panicking() && self.name != "default" {
            read_back(&self.lab.kubeconfig(), None).expect("no panics, no damaged objects");
            self.kubectl(&format!(
                "delete namespace {} --ignore-not-found --wait=false",
                self.name
            ));
        }
    }
}
