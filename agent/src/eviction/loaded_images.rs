//! Builds the advice for a node under disk pressure. The advice tells the user how to remove loaded
//! images.

use super::rank::format_bytes;
use crate::runtime::Image;

/// Maximum number of images that the advice lists by name.
const MAX_LISTED_IMAGES: usize = 3;

/// Returns advice on removing the `unused` loaded images of a node, or `None` if there are no such
/// images. `unused` must be sorted with the largest image first.
///
/// The suggested command contains the placeholder `IMAGE` instead of real image names. A CronJob or
/// an evicted pod may need an unused image next, and this may be the only copy. The agent cannot
/// know that. `IMAGE` is not a valid image name, so the command removes nothing until the user has
/// chosen an image.
pub(super) fn removal_advice(node: &str, unused: &[Image]) -> Option<String> {
    if unused.is_empty() {
        return None;
    }
    // Images may share layers, so the sum is an upper bound.
    let size = unused.iter().map(|image| u64::try_from(image.size).unwrap_or(0)).sum::<u64>();
    let size = format_bytes(size.next_multiple_of(1 << 20));
    let names = unused.iter().filter_map(|image| image.tags.first());
    let largest = names.take(MAX_LISTED_IMAGES).cloned().collect::<Vec<_>>().join(", ");
    Some(format!(
        "Loaded images that no container uses take up to {size} on this node (largest: {largest}). \
         Skiff never removes loaded images by itself. Remove each image that you no longer need \
         with `skiffctl image rm --node {node} IMAGE`."
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_names_the_size_and_a_command_that_leaves_the_choice_to_the_user() {
        let image = |number: i64| Image {
            tags: vec![format!("web:{number}")],
            size: number * 100_000_000,
            ..Image::default()
        };
        let text = removal_advice("node-1", &[4, 3, 2, 1].map(image)).unwrap();
        assert!(text.contains("954Mi on this node (largest: web:4, web:3, web:2)"), "{text}");
        assert!(text.contains("`skiffctl image rm --node node-1 IMAGE`"), "{text}");
        assert_eq!(crate::images::normalized("IMAGE"), None, "the placeholder is no image");
        assert_eq!(removal_advice("node-1", &[]), None);
    }
}
