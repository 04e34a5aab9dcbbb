//! The generators for `create configmap` and `create secret`.

use std::path::Path;

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};
use skiff_api::untyped::Place as _;

use super::{GeneratorArgs, ObjectGenerator, generate_and_create};
use crate::skiffctl::advanced::kustomize::{HashInput, append_hash};
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::output::to_base64;
use crate::skiffctl::shared::write::remove_field;

/// The flags that provide the keys and values of a ConfigMap or Secret.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct DataSources {
    /// Add a file, or all files of a directory; the key is the file's name unless KEY is given
    #[arg(long, value_name = "[KEY=]FILE")]
    pub(crate) from_file: Vec<String>,
    /// Add an entry, as KEY=VALUE; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) from_literal: Vec<String>,
    /// Add the entries from a file that has one KEY=VALUE on each line
    #[arg(long, value_name = "FILE")]
    pub(crate) from_env_file: Vec<String>,
}

impl DataSources {
    /// Reads the keys and values that were given on the command line. There, one flag may list
    /// several files, separated by commas.
    fn read_command_line_entries(&self) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
        let sources = Self {
            from_file: split_file_lists(&self.from_file),
            from_literal: self.from_literal.clone(),
            from_env_file: split_file_lists(&self.from_env_file),
        };
        sources.read_entries(Path::new(""))
    }

    /// Reads all keys and their values as bytes. Relative paths are resolved against `directory`.
    pub(crate) fn read_entries(&self, directory: &Path) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
        let mut values: Vec<(String, Vec<u8>)> = Vec::new();
        for source in &self.from_file {
            let (key, path) = match source.split_once('=') {
                Some((key, path)) => (Some(key), path),
                None => (None, source.as_str()),
            };
            let path = directory.join(path);
            let read = |path: &Path| {
                std::fs::read(path).with_context(|| format!("error reading {}", path.display()))
            };
            if path.is_dir() && key.is_none() {
                let mut files = std::fs::read_dir(&path)?.collect::<Result<Vec<_>, _>>()?;
                files.sort_by_key(std::fs::DirEntry::file_name);
                for file in files.iter().map(std::fs::DirEntry::path).filter(|path| path.is_file())
                {
                    if file.is_symlink() {
                        warn(&format!(
                            "skipped the symbolic link {}; to include it, name it with \
                             --from-file",
                            file.display()
                        ));
                        continue;
                    }
                    values.push((file_name_as_key(&file)?, read(&file)?));
                }
            } else {
                let key = key.map_or_else(|| file_name_as_key(&path), |key| Ok(key.to_owned()))?;
                values.push((key, read(&path)?));
            }
        }
        for literal in &self.from_literal {
            let (key, value) = literal.split_once('=').with_context(|| {
                format!("invalid literal source {literal:?}, expected key=value")
            })?;
            values.push((key.to_owned(), value.as_bytes().to_vec()));
        }
        for file in &self.from_env_file {
            let path = directory.join(file);
            let text = crate::skiffctl::shared::manifest::read(&path)
                .with_context(|| format!("error reading {}", path.display()))?;
            for line in text.lines().map(str::trim_start) {
                if line.is_empty() || line.starts_with('#') {
                    continue;
                }
                // A line without `=` takes its value from the environment variable that has this
                // name.
                let (key, value) = match line.split_once('=') {
                    Some((key, value)) => (key, value.to_owned()),
                    None => (line, std::env::var(line).unwrap_or_default()),
                };
                values.push((key.to_owned(), value.into_bytes()));
            }
        }
        for (index, (key, _)) in values.iter().enumerate() {
            if key.is_empty() || values[..index].iter().any(|(other, _)| other == key) {
                bail!("cannot add key {key:?}, another key by that name already exists");
            }
        }
        Ok(values)
    }
}

/// Splits each flag value at its commas, unless the whole value refers to an existing file.
fn split_file_lists(flags: &[String]) -> Vec<String> {
    let files = flags.iter().flat_map(|flag| {
        let key_and_path = flag.split_once('=').filter(|(key, _)| !key.contains(','));
        let is_single_file =
            Path::new(key_and_path.map_or(flag.as_str(), |(_, path)| path)).exists();
        flag.split(move |letter: char| letter == ',' && !is_single_file)
    });
    files.map(str::to_owned).collect()
}

fn file_name_as_key(path: &Path) -> anyhow::Result<String> {
    let name = path.file_name().with_context(|| {
        format!("cannot derive a key from the path {}, because it has no file name", path.display())
    })?;
    Ok(name.to_string_lossy().into_owned())
}

/// Builds a ConfigMap. UTF-8 values are stored as text in `data`, and all other values are stored
/// as base64 in `binaryData`.
pub(crate) fn build_config_map(values: Vec<(String, Vec<u8>)>) -> Value {
    let mut data = Map::new();
    let mut binary = Map::new();
    for (key, value) in values {
        match String::from_utf8(value) {
            Ok(text) => data.insert(key, text.into()),
            Err(error) => binary.insert(key, to_base64(error.as_bytes()).into()),
        };
    }
    let mut map = json!({"apiVersion": "v1", "kind": "ConfigMap"});
    for (field, values) in [("data", data), ("binaryData", binary)] {
        if !values.is_empty() {
            map.put(&[field], values);
        }
    }
    map
}

/// Builds a Secret of the given type. Its values are encoded as base64.
pub(crate) fn build_secret(secret_type: &str, values: Vec<(String, Vec<u8>)>) -> Value {
    let data: Map<String, Value> =
        values.into_iter().map(|(key, value)| (key, to_base64(&value).into())).collect();
    let mut secret = json!({"apiVersion": "v1", "kind": "Secret", "type": secret_type});
    if !data.is_empty() {
        secret.put(&["data"], data);
    }
    secret
}

#[derive(Debug, Args)]
pub(super) struct ConfigMap {
    #[command(flatten)]
    sources: DataSources,
    /// Append a hash of the data to the name
    #[arg(long)]
    append_hash: bool,
}

fn with_object_name(mut object: Value, name: &str, appends_hash: bool) -> anyhow::Result<Value> {
    object.put(&["metadata"], json!({"name": name}));
    if appends_hash {
        append_hash(&mut object, HashInput::ContentAndName)?;
    }
    Ok(object)
}

impl ObjectGenerator for ConfigMap {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        with_object_name(
            build_config_map(self.sources.read_command_line_entries()?),
            name,
            self.append_hash,
        )
    }
}

#[derive(Debug, Args)]
pub(super) struct SecretArgs {
    #[command(subcommand)]
    kind: SecretKind,
}

#[derive(Debug, Subcommand)]
enum SecretKind {
    /// Create a Secret from any files and literal values
    Generic(GeneratorArgs<GenericSecret>),
    /// Create a Secret with the credentials for an image registry
    DockerRegistry(GeneratorArgs<DockerRegistrySecret>),
    /// Create a Secret with a TLS certificate and its private key
    Tls(GeneratorArgs<TlsSecret>),
}

impl SecretArgs {
    pub(super) async fn create_secret_from_flags(&self, session: &Session) -> anyhow::Result<()> {
        match &self.kind {
            SecretKind::Generic(named) => generate_and_create(session, named).await,
            SecretKind::DockerRegistry(named) => generate_and_create(session, named).await,
            SecretKind::Tls(named) => generate_and_create(session, named).await,
        }
    }

    #[cfg(test)]
    pub(super) async fn generate_object(&self, session: &Session) -> anyhow::Result<Value> {
        match &self.kind {
            SecretKind::Generic(named) => named.flags.generate_object(session, &named.name).await,
            SecretKind::DockerRegistry(named) => {
                named.flags.generate_object(session, &named.name).await
            }
            SecretKind::Tls(named) => named.flags.generate_object(session, &named.name).await,
        }
    }
}

#[derive(Debug, Args)]
struct GenericSecret {
    #[command(flatten)]
    sources: DataSources,
    /// Type of the Secret
    #[arg(long = "type", default_value = "Opaque")]
    kind: String,
    /// Append a hash of the data to the name
    #[arg(long)]
    append_hash: bool,
}

impl ObjectGenerator for GenericSecret {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        let mut object = build_secret(&self.kind, self.sources.read_command_line_entries()?);
        // Like `kubectl`, leave out the default type, because the server fills it in.
        if self.kind == "Opaque" {
            remove_field(&mut object, "type");
        }
        with_object_name(object, name, self.append_hash)
    }
}

#[derive(Debug, Args)]
struct DockerRegistrySecret {
    /// Address of the image registry
    #[arg(long, default_value = "https://index.docker.io/v1/", value_name = "URL")]
    docker_server: String,
    /// User name for the registry
    #[arg(long, value_name = "NAME")]
    docker_username: Option<String>,
    /// Password for the registry
    #[arg(long, value_name = "TEXT")]
    docker_password: Option<String>,
    /// The user's email address
    #[arg(long)]
    docker_email: Option<String>,
    /// Read the credentials from a file that `docker login` wrote
    #[arg(long, value_name = "[KEY=]FILE")]
    from_file: Option<String>,
    /// Append a hash of the data to the name
    #[arg(long)]
    append_hash: bool,
}

impl ObjectGenerator for DockerRegistrySecret {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        const KEY: &str = ".dockerconfigjson";
        let text = match (&self.from_file, &self.docker_username, &self.docker_password) {
            (Some(file), None, None) => {
                let file = file.split_once('=').map_or(file.as_str(), |(_, file)| file);
                std::fs::read(file).with_context(|| format!("error reading {file}"))?
            }
            (None, Some(user), Some(password)) if !user.is_empty() && !password.is_empty() => {
                let auth = to_base64(format!("{user}:{password}").as_bytes());
                let mut entry = json!({"username": user, "password": password, "auth": auth});
                if let Some(email) = &self.docker_email {
                    entry.put(&["email"], email.clone());
                }
                serde_json::to_vec(&json!({"auths": {&self.docker_server: entry}}))?
            }
            _ => bail!(
                "either --from-file or the combination of --docker-username, --docker-password \
                 and --docker-server is required"
            ),
        };
        let object = build_secret("kubernetes.io/dockerconfigjson", vec![(KEY.into(), text)]);
        with_object_name(object, name, self.append_hash)
    }
}

#[derive(Debug, Args)]
struct TlsSecret {
    /// PEM file that contains the certificate
    #[arg(long)]
    cert: String,
    /// PEM file that contains the certificate's private key
    #[arg(long)]
    key: String,
    /// Append a hash of the data to the name
    #[arg(long)]
    append_hash: bool,
}

impl ObjectGenerator for TlsSecret {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        let read =
            |file: &str| std::fs::read(file).with_context(|| format!("error reading {file}"));
        let values =
            vec![("tls.crt".to_owned(), read(&self.cert)?), ("tls.key".into(), read(&self.key)?)];

        // Reject only files that cannot be parsed or do not belong together. A key whose algorithm
        // `skiffctl` does not support is accepted, because other software may support it.
        if let Err(
            skiff_http::PemError::Certificate(_)
            | skiff_http::PemError::Key(_)
            | skiff_http::PemError::Unusable(rustls::Error::InconsistentKeys(_)),
        ) = skiff_http::read_identity(&values[0].1, &values[1].1)
        {
            bail!(
                "{} is not a certificate for the key {}; check --cert and --key",
                self.cert,
                self.key
            );
        }
        with_object_name(build_secret("kubernetes.io/tls", values), name, self.append_hash)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn commas_separate_files_unless_they_are_part_of_a_path() {
        let file = tempfile::NamedTempFile::with_prefix("a,b").unwrap();
        let whole = format!("key={}", file.path().display());
        assert_eq!(
            super::split_file_lists(&[whole.clone(), "c,d=/".into()]),
            [whole.as_str(), "c", "d=/"]
        );
    }
}
