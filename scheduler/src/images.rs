//! Image locality: points for nodes that have a pod's images.
//!
//! An image counts with its size times the share of the nodes that have it. Otherwise the
//! first node that pulled a large image would get all of its pods.

use std::collections::HashMap;

use crate::node_info::{NodeInfo, Properties};
use crate::pod_info::PodInfo;

/// Bytes that give no points yet.
const MIN_SCORED_BYTES: i64 = 23 << 20;
/// Bytes per container that give all points.
const MAX_SCORED_BYTES_PER_CONTAINER: i64 = 1000 << 20;

/// Numbers of nodes by the name of an image that they have.
#[derive(Debug, Clone, Default)]
pub(crate) struct ImageCounts(HashMap<String, usize>);

impl ImageCounts {
    pub(crate) fn add_node(&mut self, node: &Properties) {
        for name in node.images.keys() {
            *self.0.entry(name.clone()).or_default() += 1;
        }
    }

    pub(crate) fn remove_node(&mut self, node: &Properties) {
        for name in node.images.keys() {
            match self.0.get_mut(name) {
                Some(node_count) if *node_count > 1 => *node_count -= 1,
                _ => {
                    self.0.remove(name);
                }
            }
        }
    }

    /// The images of `pod` in a cluster of so many `node_count`.
    pub(crate) fn shares_for_pod(&self, pod: &PodInfo, node_count: usize) -> ImageShares {
        let containers = pod.spec.init_containers.iter().flatten().chain(&pod.spec.containers);
        let shares = containers.map(|container| {
            let mut name = container.image.clone().unwrap_or_default();
            // A colon before the last slash belongs to the registry's port, not to a tag.
            let has_tag = name.rfind(':') > name.rfind('/');
            if !has_tag {
                name.push_str(":latest");
            }
            let share = match self.0.get(&name) {
                Some(nodes_with_image) => *nodes_with_image as f64 / node_count as f64,
                None => 0.0,
            };
            (name, share)
        });
        ImageShares(shares.collect())
    }
}

/// The image of each container of a pod, with the share of the nodes that have it.
#[derive(Debug, PartialEq)]
pub(crate) struct ImageShares(Vec<(String, f64)>);

impl ImageShares {
    /// Points of `node`, from 0 to `max`.
    pub(crate) fn locality_points(&self, node: &NodeInfo, max: i64) -> i64 {
        let weighted_sizes = self.0.iter().filter_map(|(name, share)| {
            let size_bytes = *node.properties.images.get(name)?;
            Some(size_bytes as f64 * share)
        });
        let total_bytes = weighted_sizes.sum::<f64>() as i64;

        // Scale the range between the two thresholds to the range from 0 to `max`.
        let container_count = self.0.len().max(1) as i64;
        let max_scored_bytes = MAX_SCORED_BYTES_PER_CONTAINER * container_count;
        let scored_bytes = total_bytes.clamp(MIN_SCORED_BYTES, max_scored_bytes);
        max * (scored_bytes - MIN_SCORED_BYTES) / (max_scored_bytes - MIN_SCORED_BYTES)
    }
}
