//! Reads the credentials of `docker login`, so that a build can pull its base images.
//!
//! The Docker daemon stores no credentials. They are in the Docker client's `config.json`, or in
//! the credential helper that this file specifies.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use serde_json::{Value, json};

/// Returns the value of the header `X-Registry-Config`, which passes the registry credentials to
/// Docker. Returns `None` if there is no readable `config.json`.
pub(super) fn registry_config_header() -> Option<String> {
    let dir = std::env::var_os("DOCKER_CONFIG").filter(|dir| !dir.is_empty()).map(PathBuf::from);
    let file = dir.or_else(|| Some(std::env::home_dir()?.join(".docker")))?.join("config.json");
    let config = serde_json::from_slice(&std::fs::read(&file).ok()?)
        .inspect_err(|error| eprintln!("note: {} is ignored: {error}", file.display()))
        .ok()?;
    // A failing credential helper only causes a note, because the build may not need its
    // credentials.
    let query_helper = |helper: &str, server: &str| {
        let note = |error: &anyhow::Error| {
            eprintln!(
                "note: docker-credential-{helper} returned no credentials for {server}: {error}"
            );
        };
        run_credential_helper(helper, server).inspect_err(note).ok()
    };
    Some(URL_SAFE.encode(credentials_by_registry(&config, query_helper).to_string()))
}

/// Returns a JSON object with the credentials for each registry in Docker's `config`.
/// `query_helper(helper, registry)` returns the response of a credential helper.
fn credentials_by_registry(
    config: &Value,
    query_helper: impl Fn(&str, &str) -> Option<Value>,
) -> Value {
    let lists = ["auths", "credHelpers"].into_iter().filter_map(|key| config[key].as_object());
    let servers: BTreeSet<&String> = lists.flat_map(|list| list.keys()).collect();
    let login = |server: &String| {
        let helper = config["credHelpers"][server].as_str().or(config["credsStore"].as_str());
        let entry = &config["auths"][server];
        let [user, password, token] = match helper.filter(|name| !name.is_empty()) {
            Some(helper) => match query_helper(helper, server)? {
                reply if reply["Username"] == "<token>" => {
                    [Value::Null, Value::Null, reply["Secret"].clone()]
                }
                reply => [reply["Username"].clone(), reply["Secret"].clone(), Value::Null],
            },
            None => {
                let auth = STANDARD.decode(entry["auth"].as_str().unwrap_or_default()).ok()?;
                match String::from_utf8_lossy(&auth).split_once(':') {
                    Some((user, password)) => {
                        [user.into(), password.into(), entry["identitytoken"].clone()]
                    }
                    None => ["username", "password", "identitytoken"].map(|key| entry[key].clone()),
                }
            }
        };
        let login = json!({
            "username": user, "password": password, "identitytoken": token, "serveraddress": server,
        });
        Some((server.clone(), login))
    };
    Value::Object(servers.into_iter().filter_map(login).collect())
}

fn run_credential_helper(helper: &str, server: &str) -> anyhow::Result<Value> {
    let mut command = Command::new(format!("docker-credential-{helper}"));
    // Write the input into the pipe before the helper starts. Otherwise the write would fail if the
    // helper exits without reading.
    let (input, mut input_writer) = std::io::pipe()?;
    input_writer.write_all(server.as_bytes())?;
    drop(input_writer);
    let output = command.arg("get").stdin(input).stderr(Stdio::inherit()).output()?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout).trim());
    Ok(serde_json::from_slice(&output.stdout)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logins_come_from_the_file_or_a_helper() {
        let config = json!({
            "auths": {"file": {"auth": "dTpw"}, "store": {}},
            "credsStore": "pass",
            "credHelpers": {"file": "", "cloud": "<token>", "broken": "none"},
        });
        let credentials = credentials_by_registry(&config, |helper, server| {
            (helper != "none").then(|| json!({"Username": helper, "Secret": server}))
        });
        assert_eq!(credentials["file"]["password"], "p");
        assert_eq!(credentials["store"]["username"], "pass");
        assert_eq!(credentials["cloud"]["identitytoken"], "cloud");
        assert_eq!(credentials.get("broken"), None);
    }
}
