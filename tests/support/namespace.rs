//! A namespace for the objects of one test on a shared lab.

use std::process::Command;
use std::time::Duration;

use crate::{Lab, Output, eventually, kubectl_in, read_back, run, skiffctl, words};

/// Time-out for what a test waits for.
const LIMIT: Duration = Duration::from_secs(60);

/// A namespace that is deleted after its test.
pub struct Namespace<'a> {
    lab: &'a Lab,
    name: &'static str,
}

impl<'a> Namespace<'a> {
    /// Creates the namespace and waits until it takes pods.
    pub fn new(lab: &'a Lab, name: &'static str) -> Self {
        lab.kubectl(&["create", "namespace", name]).ok();
        let namespace = Self { lab, name };
        eventually("the default service account", LIMIT, || {
            namespace.kubectl("get serviceaccount default").result()
        });
        namespace
    }

    /// The namespace `default`, which stays with its objects for the next test.
    pub fn lasting(lab: &'a Lab) -> Self {
        Self { lab, name: "default" }
    }

    /// Its name.
    pub fn name(&self) -> &str {
        self.name
    }

    /// `words` after the flag for this namespace, unless they name one themselves.
    fn with_namespace_flag<'b>(&'b self, words: &[&'b str]) -> Vec<&'b str> {
        let flag = ["-n", self.name];
        let flag = if words.contains(&"-n") { &[][..] } else { &flag };
        [flag, words].concat()
    }

    /// `kubectl` with these words.
    pub fn command(&self, words: &[&str]) -> Command {
        kubectl_in(&self.lab.kubeconfig(), &self.with_namespace_flag(words))
    }

    /// Runs `kubectl` with these words.
    pub fn run(&self, words: &[&str]) -> Output {
        run(self.command(words), None)
    }

    /// Runs `kubectl`, its words separated by spaces.
    pub fn kubectl(&self, line: &str) -> Output {
        self.run(&words(line))
    }

    /// Runs `kubectl` with `input` on its standard input.
    pub fn kubectl_with(&self, line: &str, input: &str) -> Output {
        run(self.command(&words(line)), Some(input))
    }

    /// Runs `skiffctl`, its words separated by spaces.
    pub fn skiffctl(&self, line: &str) -> Output {
        run(skiffctl(&self.lab.kubeconfig(), &self.with_namespace_flag(&words(line))), None)
    }

    /// Runs `skiffctl` with `input` on its standard input.
    pub fn skiffctl_with(&self, line: &str, input: &str) -> Output {
        run(skiffctl(&self.lab.kubeconfig(), &self.with_namespace_flag(&words(line))), Some(input))
    }

    /// Waits until a `kubectl` command prints what `accept` accepts.
    #[track_caller]
    pub fn wait(&self, what: &str, line: &str, accept: impl Fn(&str) -> bool) -> String {
        self.lab.wait(what, LIMIT, &self.with_namespace_flag(&words(line)), accept)
    }
}

impl Drop for Namespace<'_> {
    fn drop(&mut self) {
        // After a failure the whole lab is removed, and shows its objects first.
        if !std::thread::panicking() && self.name != "default" {
            read_back(&self.lab.kubeconfig(), None).expect("no panics, no damaged objects");
            self.kubectl(&format!(
                "delete namespace {} --ignore-not-found --wait=false",
                self.name
            ));
        }
    }
}
