//! Computes the values of a container's environment variables, and finds mistakes in their
//! definition and use.

use std::collections::BTreeMap;

use super::TracedContainer;
use super::exit::is_shell;
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::object::{Container, Object, Source};
use crate::trace::advice::{Finding, join_as_truncated_list};
use crate::trace::correction::Correction;

/// File extensions of configuration files. If a key of a ConfigMap or Secret ends with one of them,
/// its value is probably a whole file, not the value of a single environment variable.
const CONFIG_FILE_EXTENSIONS: &[&str] =
    &[".env", ".properties", ".yaml", ".yml", ".json", ".conf", ".txt"];

/// The shell, the image or the container runtime usually sets these variables. Their names are
/// therefore not mistyped, even if `env` does not define them.
const STANDARD_VARIABLES: &[&str] = &["HOME", "HOSTNAME", "PATH", "PWD", "USER"];

/// Returns the container's environment variables, with the values from its spec and from
/// ConfigMaps. If a value is unknown or comes from a Secret, the variable is empty or left out.
pub(super) fn environment_variables<'a>(
    cluster: &'a Cluster,
    pod: &Object,
    spec: &'a Container,
) -> BTreeMap<String, &'a str> {
    let data_of = |kind, source: &Option<Box<Source>>| {
        Some(
            &cluster
                .get_by_kind_and_name(kind, &pod.metadata.namespace, &source.as_ref()?.name)?
                .data,
        )
    };
    let mut values = BTreeMap::new();
    for from in &spec.env_from {
        // If the user may not read Secrets, we do not know which variables this `envFrom` Secret
        // defines. It could override any variable collected so far, so discard them all.
        if from.secret.is_some() && !cluster.may_read(Kind::Secret) {
            values.clear();
        }
        let data =
            data_of(Kind::ConfigMap, &from.config_map).or(data_of(Kind::Secret, &from.secret));
        for (key, value) in data.into_iter().flatten() {
            values.insert(format!("{}{key}", from.prefix), &*value.text);
        }
    }
    for variable in &spec.env {
        let source = &variable.value_from.config_map;
        let copied =
            data_of(Kind::ConfigMap, source).and_then(|data| data.get(&source.as_ref()?.key));
        values.insert(variable.name.clone(), copied.map_or(&variable.value, |value| &value.text));
    }
    values
}

impl TracedContainer<'_> {
    /// Finds a reference to an environment variable that is not expanded, such as `$NAME` instead
    /// of `$(NAME)`.
    pub(super) fn find_unexpanded_variable(&self) -> Option<Finding> {
        let env = &self.spec.env;
        env.iter().enumerate().find_map(|(index, variable)| {
            let name = &variable.name;
            let correct_form = format!("$({name})");
            let plain = format!("${name}");
            let braced = format!("${{{name}}}");
            // Kubernetes expands `$(NAME)` only if `NAME` is defined earlier in `env`.
            let too_early = env[..index]
                .iter()
                .find(|earlier| earlier.value.replace("$$", "").contains(&correct_form));
            if let Some(user) = too_early {
                return self.spec.env_from.is_empty().then(|| {
                    Finding::new(
                        format!(
                            "Variable {} uses {correct_form} before that variable is defined",
                            user.name
                        ),
                        format!("In env, move {name} above the variable that uses it."),
                    )
                });
            }
            // Ignore values with spaces. They may be scripts or templates, which the application
            // expands itself.
            let has_reference = |value: &str| {
                let mut parts = value.split([':', '/', '@', ',']);
                !value.contains(char::is_whitespace)
                    && parts.any(|part| part == plain || part == braced)
            };
            if has_reference(&variable.value) {
                return Some(Finding::new(
                    format!("Variable {name} contains {plain}, which is not expanded"),
                    "Write the whole value, because env replaces the image's variable and \
                     cannot extend it.",
                ));
            }
            // Kubernetes does not expand `$NAME` or `${NAME}` in a variable's value, but some
            // applications do so themselves. So report this syntax only if the container has
            // failed.
            let is_failing = !self.status.ready && self.has_exited_or_restarted();
            if let Some(user) = env.iter().find(|other| is_failing && has_reference(&other.value)) {
                return Some(Finding::new(
                    format!("Variable {} contains {plain}, which only a shell expands", user.name),
                    format!("Write {correct_form} instead, and define {name} earlier in env."),
                ));
            }
            let is_unexpanded_in_command = !self.may_run_in_shell()
                && self
                    .command_and_args()
                    .any(|word| word.ends_with(&plain) || word.contains(&braced));
            is_unexpanded_in_command.then(|| {
                Finding::new(
                    format!("The container's command contains {plain}, which only a shell expands"),
                    format!("Write {correct_form} instead."),
                )
            })
        })
    }

    /// Finds `$(NAME)` in a command that runs without a shell, if `env` does not define the
    /// variable `NAME`.
    pub(super) fn find_undefined_variable(&self) -> Option<Finding> {
        if self.may_run_in_shell() || !self.spec.env_from.is_empty() {
            return None;
        }
        let references = self
            .command_and_args()
            .filter(|word| !word.contains("$$"))
            .flat_map(|word| word.split("$(").skip(1));
        let name = references.filter_map(|text| Some(text.split_once(')')?.0)).find(|name| {
            let may_be_service_link = name.contains("_SERVICE_") || name.contains("_PORT");
            name.bytes().all(|c| c.is_ascii_uppercase() || c == b'_')
                && !may_be_service_link
                && !self.spec.env.iter().any(|variable| variable.name == *name)
        })?;
        Some(Finding::new(
            format!("The container's command contains $({name}), which env does not define"),
            match Correction::find(name, self.spec.env.iter().map(|variable| &*variable.name)) {
                Some(correction) => correction
                    .advise_or("the variable in the command", &format!("define {name} in env.")),
                None => format!("Define {name} in env, or correct the name."),
            },
        ))
    }

    /// Finds `$NAME` in the container's shell script, if the container has no variable `NAME` but
    /// an unused variable whose name differs only by a typo.
    pub(super) fn find_mistyped_variable_in_script(&self) -> Option<Finding> {
        let script = Vec::from_iter(self.command_and_args()).join(" ");
        let variables = environment_variables(self.cluster, self.pod, self.spec);
        let unused = || variables.keys().map(String::as_str).filter(|name| !script.contains(name));

        for reference in script.split('$').skip(1) {
            let is_outside_name =
                |character: char| !character.is_ascii_alphanumeric() && character != '_';
            let name = reference.trim_start_matches('{').split(is_outside_name).next()?;
            let is_defined = variables.contains_key(name)
                || STANDARD_VARIABLES.contains(&name)
                || script.contains(&format!("{name}="));
            if !is_defined && let Some(correction) = Correction::find_typo(name, unused()) {
                let rename = || rename_variable_remedy(&correction.choices(), name);
                return Some(Finding::new(
                    format!("The container's script uses ${name}, which env does not define"),
                    self.import_variable_remedy(name).unwrap_or_else(rename),
                ));
            }
        }
        None
    }

    /// Returns advice for a program that asks for the variable `name`. `name` is `None` if the
    /// program's log does not show the name.
    pub(super) fn missing_variable_remedy(&self, name: Option<&str>) -> String {
        let Some(name) = name else {
            return "Set the missing variable in the container's env.".into();
        };
        let variables = environment_variables(self.cluster, self.pod, self.spec);
        let defined = || variables.keys().map(String::as_str);
        if variables.contains_key(name) {
            return format!("Check the value of {name} in the container's env.");
        }
        let set_variable = format!("Set {name} in the container's env.");
        if STANDARD_VARIABLES.contains(&name) {
            return set_variable;
        }
        if let Some(remedy) = self.import_variable_remedy(name) {
            return remedy;
        }
        if let Some(correction) = Correction::find_typo(name, defined()) {
            return rename_variable_remedy(&correction.choices(), name);
        }
        if variables.is_empty() {
            return set_variable;
        }
        // The program probably needs the other variables too, so do not suggest renaming them.
        format!("{set_variable} The manifest now sets {}.", join_as_truncated_list(defined(), ", "))
    }

    /// Returns advice for the missing variable `name`, if a ConfigMap or Secret could provide it.
    fn import_variable_remedy(&self, name: &str) -> Option<String> {
        let title = self.find_object_with_key(name)?.kind_and_name();
        Some(format!(
            "Set {name} in the container's env. {title} has a key of this name, so you can add \
             {title} to envFrom."
        ))
    }

    /// Finds a ConfigMap or Secret in the pod's namespace that has this `key`.
    fn find_object_with_key(&self, key: &str) -> Option<&Object> {
        let namespace = &self.pod.metadata.namespace;
        let config_maps = self.cluster.list(Kind::ConfigMap, namespace);
        let mut objects = config_maps.chain(self.cluster.list(Kind::Secret, namespace));
        objects.find(|object| object.data.contains_key(key))
    }

    /// Finds an `envFrom` whose ConfigMap or Secret was created from a whole file. The whole file
    /// then becomes the value of a single variable.
    pub(super) fn find_file_used_as_variable(&self) -> Option<Finding> {
        let mut env_from_sources =
            self.spec.config_map_and_secret_refs().filter(|(_, source)| source.key.is_empty());
        env_from_sources.find_map(|(kind, source)| {
            let object = self.find_in_namespace(kind, &source.name)?;
            let is_file =
                |key: &str| CONFIG_FILE_EXTENSIONS.iter().any(|ending| key.ends_with(ending));
            let key = object.data_keys().next().filter(|_| object.data_keys().all(is_file))?;
            Some(Finding::new(
                format!(
                    "envFrom makes a single variable from the whole file {key} in {}",
                    object.kind_and_name()
                ),
                "Give each variable its own key: create the object with --from-env-file instead \
                 of --from-file.",
            ))
        })
    }

    /// Recognizes a log line that complains about a service link. A service link is the variable
    /// `NAME_PORT=tcp://…` that a pod gets automatically for each Service.
    pub(super) fn recognize_service_link_error(&self, line: &str) -> Option<Finding> {
        let (host, _) = line.split_once("tcp://")?.1.split_once(':')?;
        let mut services = self.cluster.list(Kind::Service, &self.pod.metadata.namespace);
        let name = services.find(|service| service.cluster_ip() == Some(host))?.name();
        let variable = name.to_uppercase().replace('-', "_") + "_PORT";
        Some(Finding::new(
            format!(
                "The container's log contains the URL that Service {name} automatically puts \
                 into the variable {variable}"
            ),
            format!("Set {variable} in env, or set the pod's enableServiceLinks to false."),
        ))
    }

    /// Returns whether a shell may interpret the container's arguments. This is also possible if
    /// `command` is empty, because the image's entry point may be a shell.
    pub(super) fn may_run_in_shell(&self) -> bool {
        self.spec.command.is_empty()
            || self.command_and_args().any(|word| is_shell(word) || word == "-c")
    }

    fn has_exited_or_restarted(&self) -> bool {
        self.status.state.terminated.is_some() || self.status.is_restarted()
    }
}

/// Returns advice for a container that defines the variable `defined`, but reads `wanted`.
fn rename_variable_remedy(defined: &str, wanted: &str) -> String {
    format!(
        "The program reads {wanted}, but the container's variable is named {defined}. Change the \
         name from {defined} to {wanted} where it is defined: in env, or in a ConfigMap or Secret."
    )
}
