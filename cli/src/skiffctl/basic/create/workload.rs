//! The generators for `create deployment`, `create job` and `create cronjob`.

use anyhow::{Context, bail};
use clap::Args;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use super::ObjectGenerator;
use crate::skiffctl::shared::connect::Session;

#[derive(Debug, Args)]
pub(super) struct CreateDeploymentFlags {
    /// Images to run; each image gets its own container
    #[arg(long, required = true, value_delimiter = ',')]
    image: Vec<String>,
    /// Number of replicas
    #[arg(short, long, default_value_t = 1)]
    replicas: u32,
    /// Port on which the first container listens
    #[arg(long)]
    port: Option<u16>,
    /// Command that the container runs, after `--`
    #[arg(last = true)]
    command: Vec<String>,
}

impl ObjectGenerator for CreateDeploymentFlags {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        if self.image.len() > 1 && !self.command.is_empty() {
            bail!("cannot specify multiple --image options and command");
        }
        let mut containers: Vec<Value> = Vec::new();
        for image in &self.image {
            let mut name = container_name_from_image(image);
            if containers.iter().any(|container| container["name"] == *name) {
                name = format!("{name}-{}", containers.len() + 1);
            }
            containers.push(build_container(&name, image, &self.command));
        }
        if let Some(port) = self.port {
            containers[0].put(&["ports"], json!([{"containerPort": port}]));
        }
        let labels = json!({"app": name});
        Ok(json!({
            "apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"name": name, "labels": labels},
            "spec": {
                "replicas": self.replicas, "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}, "spec": {"containers": containers}}
            }
        }))
    }
}

/// Derives a container's name from an image reference, by removing the registry, the path, the tag
/// and the digest.
fn container_name_from_image(image: &str) -> String {
    let name = image.rsplit('/').next().unwrap_or(image);
    let name = name.split([':', '@']).next().unwrap_or(name).to_lowercase();
    let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    name.trim_matches('-').to_owned()
}

fn build_container(name: &str, image: &str, command: &[String]) -> Value {
    let mut container = json!({"name": name, "image": image});
    if !command.is_empty() {
        container.put(&["command"], json!(command));
    }
    container
}

#[derive(Debug, Args)]
pub(super) struct CreateJobFlags {
    /// Container image to run
    #[arg(long)]
    image: Option<String>,
    /// Create the Job from a CronJob's template, as cronjob/NAME
    #[arg(long, value_name = "TYPE/NAME", conflicts_with_all = ["image", "command"])]
    from: Option<String>,
    /// Command that the container runs, after `--`
    #[arg(last = true)]
    command: Vec<String>,
}

impl ObjectGenerator for CreateJobFlags {
    async fn generate_object(&self, session: &Session, name: &str) -> anyhow::Result<Value> {
        if let Some(from) = &self.from {
            return build_job_from_cron_job(session, from, name).await;
        }
        let image = self.image.as_deref().context("either --image or --from must be specified")?;
        Ok(json!({
            "apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name},
            "spec": {"template": {"spec": {
                "restartPolicy": "Never", "containers": [build_container(name, image, &self.command)]}}}
        }))
    }
}

async fn build_job_from_cron_job(
    session: &Session,
    from: &str,
    name: &str,
) -> anyhow::Result<Value> {
    let (kind, source) = from.split_once('/').context("--from must be in the form cronjob/NAME")?;
    let kind = session.kinds().await?.find(kind)?;
    if kind.kind != "CronJob" {
        bail!("from must be an existing cronjob, not a {}", kind.kind);
    }
    let cron_job = session.get(&kind.object_path(&session.namespace, source)).await?;
    let template = &cron_job["spec"]["jobTemplate"];
    let mut metadata =
        json!({"name": name, "annotations": {"cronjob.kubernetes.io/instantiate": "manual"}});
    for (key, value) in template["metadata"]["annotations"].as_object().into_iter().flatten() {
        metadata.put(&["annotations", key], value.clone());
    }
    if template["metadata"]["labels"].is_object() {
        metadata.put(&["labels"], template["metadata"]["labels"].clone());
    }
    metadata.put(
        &["ownerReferences"],
        json!([{
            "apiVersion": kind.api_version(), "kind": kind.kind, "name": source,
            "uid": cron_job["metadata"]["uid"], "controller": true
        }]),
    );
    Ok(
        json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": template["spec"]}),
    )
}

#[derive(Debug, Args)]
pub(super) struct CreateCronJobFlags {
    /// Container image to run
    #[arg(long)]
    image: String,
    /// When to run, as minute, hour, day, month and weekday, such as '0 3 * * *'
    #[arg(long)]
    schedule: String,
    /// Restart policy: Never or OnFailure
    #[arg(long, default_value = "OnFailure")]
    restart: String,
    /// Command that the container runs, after `--`
    #[arg(last = true)]
    command: Vec<String>,
}

impl ObjectGenerator for CreateCronJobFlags {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        let spec = json!({"restartPolicy": self.restart, "containers": [build_container(name, &self.image, &self.command)]});
        Ok(json!({
            "apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": name},
            "spec": {"schedule": self.schedule,
                "jobTemplate": {"metadata": {"name": name}, "spec": {"template": {"spec": spec}}}}
        }))
    }
}
