//! The values of a container's variables, and mistakes in defining and using them.

use std::collections::BTreeMap;

use super::Subject;
use super::exit::is_shell;
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::object::{Container, Object, Source};
use crate::trace::advice::Finding;

/// Endings of files that hold several settings.
const FILE_ENDINGS: &[&str] = &[".env", ".properties", ".yaml", ".yml", ".json", ".conf", ".txt"];

/// The variables from the spec and from ConfigMaps. An unknown value is empty or left out.
pub(super) fn values<'a>(
    cluster: &'a Cluster,
    pod: &Object,
    spec: &'a Container,
) -> BTreeMap<String, &'a str> {
    let data = |kind, source: &Option<Box<Source>>| {
        Some(&cluster.find(kind, &pod.metadata.namespace, &source.as_ref()?.name)?.data)
    };
    let mut values = BTreeMap::new();
    for from in &spec.env_from {
        // A Secret that the user cannot read may override any earlier value.
        if from.secret.is_some() && !cluster.may_read(Kind::Secret) {
            values.clear();
        }
        let all = data(Kind::ConfigMap, &from.config_map).or(data(Kind::Secret, &from.secret));
        for (key, value) in all.into_iter().flatten() {
            values.insert(format!("{}{key}", from.prefix), &*value.text);
        }
    }
    for variable in &spec.env {
        let source = &variable.value_from.config_map;
        let copied = data(Kind::ConfigMap, source).and_then(|all| all.get(&source.as_ref()?.key));
        values.insert(variable.name.clone(), copied.map_or(&variable.value, |value| &value.text));
    }
    values
}

impl Subject<'_> {
    /// Finds a reference to a variable that stays as it is written.
    pub(super) fn unexpanded(&self) -> Option<Finding> {
        let env = &self.spec.env;
        env.iter().enumerate().find_map(|(index, variable)| {
            let name = &variable.name;
            let right = format!("$({name})");
            let plain = format!("${name}");
            let braced = format!("${{{name}}}");
            if let Some(user) =
                env[..index].iter().find(|one| one.value.replace("$$", "").contains(&right))
            {
                return self.spec.env_from.is_empty().then(|| {
                    Finding::new(
                        format!("Variable {} uses {right} before it is defined", user.name),
                        format!("Move {name} above it in env."),
                    )
                });
            }
            // A value with spaces may be a script or a template, which its reader expands.
            let has_reference = |value: &str| {
                let mut parts = value.split([':', '/', '@', ',']);
                !value.contains(char::is_whitespace) && parts.any(|part| part == plain || part == braced)
            };
            if has_reference(&variable.value) {
                return Some(Finding::new(
                    format!("Variable {name} has {plain}, which stays as it is written"),
                    "Write the whole value: env replaces the image's variable, and cannot extend it.",
                ));
            }
            // Some programs expand references by themselves.
            if let Some(user) = env.iter().find(|one| !self.status.ready && self.has_failed() && has_reference(&one.value)) {
                return Some(Finding::new(
                    format!("Variable {} has {plain}, which only a shell expands", user.name),
                    format!("Write {right}, below {name} in env."),
                ));
            }
            (!self.may_have_shell()
                && self.words().any(|word| word.ends_with(&plain) || word.contains(&braced)))
            .then(|| {
                Finding::new(
                    format!("Its command has {plain}, which only a shell expands"),
                    format!("Write {right}."),
                )
            })
        })
    }

    /// Finds `$(NAME)` in a command without a shell, where `env` has no such variable.
    pub(super) fn undefined(&self) -> Option<Finding> {
        if self.may_have_shell() || !self.spec.env_from.is_empty() {
            return None;
        }
        let references = self
            .words()
            .filter(|word| !word.contains("$$"))
            .flat_map(|word| word.split("$(").skip(1));
        let name = references.filter_map(|rest| Some(rest.split_once(')')?.0)).find(|name| {
            let is_link = name.contains("_SERVICE_") || name.contains("_PORT");
            name.bytes().all(|c| c.is_ascii_uppercase() || c == b'_')
                && !is_link
                && !self.spec.env.iter().any(|one| one.name == *name)
        })?;
        Some(Finding::new(
            format!("Its command has $({name}), which env does not define"),
            "Define it there, or correct the name.",
        ))
    }

    /// Finds `envFrom` with an object that was made from a whole file.
    pub(super) fn file_as_variable(&self) -> Option<Finding> {
        let mut whole = self.spec.data_sources().filter(|(_, source)| source.key.is_empty());
        whole.find_map(|(kind, source)| {
            let object = self.find(kind, &source.name)?;
            let is_file = |key: &str| FILE_ENDINGS.iter().any(|ending| key.ends_with(ending));
            let key = object.keys().next().filter(|_| object.keys().all(is_file))?;
            Some(Finding::new(
                format!("envFrom makes one variable of the whole file {key} in {}", object.title()),
                "Give each variable a key of its own: --from-env-file instead of --from-file.",
            ))
        })
    }

    /// Finds the Service whose variable `NAME_PORT=tcp://…` a line of the log complains about.
    pub(super) fn service_link(&self, line: &str) -> Option<Finding> {
        let (host, _) = line.split_once("tcp://")?.1.split_once(':')?;
        let mut services = self.cluster.list(Kind::Service, &self.pod.metadata.namespace);
        let name = services.find(|service| service.cluster_ip() == Some(host))?.name();
        let variable = name.to_uppercase().replace('-', "_") + "_PORT";
        Some(Finding::new(
            format!("Its log has the URL that Service {name} puts into the variable {variable}"),
            format!("Set {variable} in env, or the pod's enableServiceLinks to false."),
        ))
    }

    /// An image's own entry point may be a shell too.
    pub(super) fn may_have_shell(&self) -> bool {
        self.spec.command.is_empty() || self.words().any(|word| is_shell(word) || word == "-c")
    }

    fn has_failed(&self) -> bool {
        self.status.state.terminated.is_some() || self.status.is_restarted()
    }
}
