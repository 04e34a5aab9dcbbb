//! `skiff learn`: runs the lessons of `skiff_lab::learn`, and provides their container images
//! in Docker.

use std::process::ExitCode;

use anyhow::Context;
use skiff_agent::runtime::docker::Docker;
use skiff_agent::runtime::program_image::Family;
use skiff_lab::learn::LearnArgs;
use skiff_lab::learn::image::{self, Images};

const LESSON_IMAGES: Family = Family {
    repository: image::REPOSITORY,
    tags: &image::TAGS,
    command: image::COMMAND,
    files: image::files,
};

pub(crate) async fn run(args: LearnArgs) -> anyhow::Result<ExitCode> {
    let images = DockerLessonImages(args.docker_socket.clone());
    skiff_lab::learn::run(args, images).await
}

/// Creates and removes the lessons' images in Docker. The field is the path of Docker's socket.
struct DockerLessonImages(std::path::PathBuf);

impl Images for DockerLessonImages {
    async fn ensure(&self) -> anyhow::Result<()> {
        LESSON_IMAGES.ensure(&Docker::new(&self.0)).await.context("cannot make the lessons' images")
    }

    async fn remove(&self) -> anyhow::Result<()> {
        if !self.0.exists() {
            return Ok(());
        }
        LESSON_IMAGES
            .remove(&Docker::new(&self.0))
            .await
            .context("cannot remove the lessons' images")
    }
}
