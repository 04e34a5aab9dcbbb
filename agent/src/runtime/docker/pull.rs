//! Pulls an image through Docker. This module passes the credentials, reports the progress, and
//! gives up on a pull that has stalled.

use std::collections::HashMap;
use std::pin::pin;
use std::time::Duration;

use bollard::auth::DockerCredentials;
use bollard::models::CreateImageInfo;
use bollard::query_parameters::CreateImageOptionsBuilder;
use futures::{Stream, TryStreamExt};
use tokio::time::{Instant, timeout};

use super::errors::to_runtime_error;
use crate::runtime::{Credentials, Progress, Result, RuntimeError, image_name};

/// A pull fails if it makes no progress for this long. Docker reports progress for each part that
/// it downloads or unpacks.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) async fn pull_image(
    client: bollard::Docker,
    name: &str,
    credentials: Option<&Credentials>,
    on_progress: &(dyn Fn(Progress) + Send + Sync),
) -> Result<()> {
    let login = credentials.map(|credentials| registry_login(name, credentials));
    let options = CreateImageOptionsBuilder::new().from_image(name).build();
    follow_pull_progress(
        name,
        client.create_image(Some(options), None, login).map_err(to_runtime_error),
        on_progress,
    )
    .await
}

/// Returns the credentials in the form that Docker needs for a pull of the image `name`.
fn registry_login(name: &str, credentials: &Credentials) -> DockerCredentials {
    DockerCredentials {
        username: Some(credentials.username.clone()),
        password: Some(credentials.password.clone()),
        // Send the image's own registry host. The containerd image store uses credentials only if
        // the host matches exactly, so a pattern such as `*.example.com` would not work.
        serveraddress: Some(image_name::registry(name).to_owned()),
        ..DockerCredentials::default()
    }
}

/// Reads Docker's progress messages until the pull finishes. Fails if the pull stalls.
async fn follow_pull_progress(
    name: &str,
    messages: impl Stream<Item = Result<CreateImageInfo>>,
    on_progress: &(dyn Fn(Progress) + Send + Sync),
) -> Result<()> {
    let mut messages = pin!(messages);
    let mut layers = LayerProgress::default();
    let mut last_messages = HashMap::new();
    let mut last_progress_at = Instant::now();
    while let Ok(update) =
        timeout(STALL_TIMEOUT.saturating_sub(last_progress_at.elapsed()), messages.try_next()).await
    {
        let Some(update) = update? else { return Ok(()) };
        // Only a changed message counts as progress, because the containerd image store repeats its
        // messages while no data arrives.
        let step = (update.id.clone(), update.status.clone());
        if last_messages.insert(step, update.clone()).as_ref() != Some(&update) {
            last_progress_at = Instant::now();
        }
        if let Some(progress) = layers.apply_update(update) {
            on_progress(progress);
        }
    }
    let minutes = STALL_TIMEOUT.as_secs() / 60;
    Err(RuntimeError::Refused(format!("no progress for {minutes} minutes while pulling {name}")))
}

/// The downloaded bytes and the total bytes of each layer in a pull, by layer id.
#[derive(Debug, Default)]
struct LayerProgress(HashMap<String, (u64, u64)>);

impl LayerProgress {
    /// Applies one of Docker's progress messages. Returns the progress of all layers together if
    /// the message changed it.
    fn apply_update(&mut self, update: CreateImageInfo) -> Option<Progress> {
        let id = update.id?;
        let detail = update.progress_detail.unwrap_or_default();
        let number = |value: Option<i64>| value.and_then(|value| u64::try_from(value).ok());
        let previous = self.0.get(&id).copied();
        let current = match update.status.as_deref()? {
            "Downloading" => (number(detail.current)?, number(detail.total)?),
            "Download complete" => previous.map(|(_, total)| (total, total))?,
            _ => return None,
        };
        self.0.insert(id, current);
        if previous == Some(current) {
            return None;
        }
        let downloaded = self.0.values().map(|(downloaded, _)| downloaded).sum();
        let total = self.0.values().map(|(_, total)| total).sum();
        Some(Progress { came: downloaded, all: total })
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE;
    use futures::StreamExt;
    use serde_json::json;

    use super::*;

    /// Docker ignores credentials that are encoded with the standard alphabet of base64.
    #[tokio::test]
    async fn credentials_use_the_url_alphabet() {
        let socket = tempfile::NamedTempFile::new().unwrap();
        let path = socket.path().to_str().unwrap();
        let (sender, headers) = std::sync::mpsc::channel();
        let client = bollard::Docker::connect_with_unix(path, 1, bollard::API_DEFAULT_VERSION)
            .unwrap()
            .with_request_modifier(move |request| {
                sender.send(request.headers()["x-registry-auth"].clone()).unwrap();
                request
            });
        let login = Credentials {
            username: "u".into(),
            password: "???~~~".into(),
            registry: "*.example".into(),
        };
        // The pull fails after the request was made, because the file is not a socket.
        pull_image(client, "r.example/a:1", Some(&login), &|_| {}).await.unwrap_err();

        let header = URL_SAFE.decode(headers.try_recv().unwrap()).unwrap();
        let sent: serde_json::Value = serde_json::from_slice(&header).unwrap();
        assert_eq!(sent["username"], "u");
        assert_eq!(sent["password"], "???~~~");
        assert_eq!(sent["serveraddress"], "r.example");
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_messages_are_no_progress() {
        for (step, finishes) in [(1, true), (0, false)] {
            let messages = futures::stream::iter(0..20).then(|index| async move {
                tokio::time::sleep(STALL_TIMEOUT / 7).await;
                let detail = json!({"current": index * step});
                let message = json!({"id": "a", "status": "Downloading", "progressDetail": detail});
                Ok(serde_json::from_value(message).unwrap())
            });
            assert_eq!(
                follow_pull_progress("a:1", messages, &|_| {}).await.is_ok(),
                finishes,
                "{step}"
            );
        }
    }

    #[test]
    fn layers_of_a_pull_add_up() {
        use bollard::models::ProgressDetail;
        let mut layers = LayerProgress::default();
        let mut report = |id: &str, status: &str, current: i64, total: i64| {
            let detail = ProgressDetail { current: Some(current), total: Some(total) };
            let message = CreateImageInfo {
                id: Some(id.into()),
                status: Some(status.into()),
                progress_detail: Some(detail),
                ..CreateImageInfo::default()
            };
            layers.apply_update(message).map(|progress| (progress.came, progress.all))
        };
        assert_eq!(report("latest", "Pulling from library/redis", 0, 0), None);
        assert_eq!(report("a", "Downloading", 10, 100), Some((10, 100)));
        assert_eq!(report("b", "Downloading", 5, 50), Some((15, 150)));
        assert_eq!(report("b", "Downloading", 5, 50), None, "nothing new");
        assert_eq!(report("a", "Download complete", 0, 0), Some((105, 150)));
        assert_eq!(report("a", "Extracting", 3, 300), None);
    }
}
