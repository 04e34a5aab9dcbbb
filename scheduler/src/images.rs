//! Image locality: raises the score of nodes that already have a pod's container images.
//!
//! Larger images raise the score more. But an image counts less if only a few nodes have it. For
//! example, if 1 of 10 nodes has an image, only a tenth of the image's size counts. Otherwise, the
//! first node that pulled a large image would get all pods that use the image.

use std::collections::HashMap;

use crate::node_info::{NodeInfo, Properties};
use crate::pod_info::PodInfo;

/// A node's image score is zero up to this total size. The total covers the pod's images that the
/// node already has. Each image's size is multiplied by the fraction of nodes that have the image.
const MIN_SCORED_BYTES: i64 = 23 << 20;
/// A node gets the highest image score at this total size per container of the pod. The total
/// covers the pod's images that the node already has. Each image's size is multiplied by the
/// fraction of nodes that have the image.
const MAX_SCORED_BYTES_PER_CONTAINER: i64 = 1000 << 20;

/// For each image name, the number of nodes that have the image.
#[derive(Debug, Clone, Default)]
pub(crate) struct NodeCountsByImage(HashMap<String, usize>);

impl NodeCountsByImage {
    /// Increments the node count of each container image on `node`. Call this when a node is added
    /// or updated.
    pub(crate) fn add_node(&mut self, node: &Properties) {
        for name in node.images.keys() {
            *self.0.entry(name.clone()).or_default() += 1;
        }
    }

    /// Stops counting the images of a node. An image that no node has any more is forgotten.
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

    /// Returns the image of each container of `pod`, with the share of the nodes that have the
    /// image. `node_count` is the number of all nodes in the cluster.
    pub(crate) fn fraction_of_nodes_per_image(
        &self,
        pod: &PodInfo,
        node_count: usize,
    ) -> ImageShares {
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

/// The image name of each container of a pod, with the share (from 0 to 1) of all nodes that have
/// the image.
#[derive(Debug, PartialEq)]
pub(crate) struct ImageShares(Vec<(String, f64)>);

impl ImageShares {
    /// Returns the points, from 0 to `max`, that `node` gets for already having the pod's images.
    pub(crate) fn image_locality_score(&self, node: &NodeInfo, max: i64) -> i64 {
        let weighted_sizes = self.0.iter().filter_map(|(name, share)| {
            let size_bytes = *node.properties.images.get(name)?;
            Some(size_bytes as f64 * share)
        });
        let total_bytes = weighted_sizes.sum::<f64>() as i64;

        // Convert the total size of the images into a score. The score rises linearly from 0 at
        // `MIN_SCORED_BYTES` to `max` at `max_scored_bytes`.
        let container_count = self.0.len().max(1) as i64;
        let max_scored_bytes = MAX_SCORED_BYTES_PER_CONTAINER * container_count;
        let scored_bytes = total_bytes.clamp(MIN_SCORED_BYTES, max_scored_bytes);
        max * (scored_bytes - MIN_SCORED_BYTES) / (max_scored_bytes - MIN_SCORED_BYTES)
    }
}
