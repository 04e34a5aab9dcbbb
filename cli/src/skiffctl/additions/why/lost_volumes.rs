//! Tells the user of `skiffctl why` about lost volumes if the question is about a Node or a
//! PersistentVolume. These kinds have no trace that could say it.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::ResourceExt;
use skiff_api::messages::HOW_TO_RESTORE;
use skiff_api::node::is_ready;
use skiff_diagnosis::lost_volume::LostVolume;
use skiff_diagnosis::trace::State;
use skiff_lifecycle::backup::volumes;

use crate::skiffctl::additions::trace::state_symbol;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::discover::Kind;

/// Describes the lost volumes of the object `name`. The text is empty if no volume is lost, or if
/// the object is neither a Node nor a PersistentVolume.
pub(super) async fn describe(session: &Session, kind: &Kind, name: &str) -> String {
    let target = match (kind.group.as_str(), kind.kind.as_str()) {
        ("", "Node") => Target::Node(name),
        ("", "PersistentVolume") => Target::Volume(name),
        _ => return String::new(),
    };
    let Ok(client) = session.client() else { return String::new() };
    let Ok(nodes) = volumes::nodes(client).await else { return String::new() };
    let stored = volumes::list(client).await.ok();
    render(target, &nodes, stored.as_deref())
}

/// The object that the user has asked about, with its name.
#[derive(Clone, Copy)]
enum Target<'a> {
    Node(&'a str),
    Volume(&'a str),
}

/// `stored` is `None` if the volumes cannot be listed.
fn render(target: Target<'_>, nodes: &[Node], stored: Option<&[PersistentVolume]>) -> String {
    let Some(stored) = stored else {
        let Target::Node(name) = target else { return String::new() };
        if nodes.iter().all(|node| node.name_any() != name || is_ready(node)) {
            return String::new();
        }
        return format!(
            "The PersistentVolumes cannot be listed, so it is unknown whether this node holds the \
             only copy of a claim. If it does and the node is lost for good, {HOW_TO_RESTORE}.\n"
        );
    };
    let mut text = String::new();
    let mut remedies = BTreeSet::new();
    for volume in stored {
        let Some(lost) = LostVolume::find(volume, nodes) else { continue };
        let is_asked_for = match target {
            Target::Node(name) => lost.node == name,
            Target::Volume(name) => volume.name_any() == name,
        };
        if is_asked_for {
            text += &format!("{} {}\n", state_symbol(State::Failed), lost.message());
            remedies.insert(format!("  → {}\n", lost.remedy()));
        }
    }
    text.extend(remedies);
    text
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};
    use skiff_api::volume::{HOME, PROVISIONED_BY, SHARED_PROVISIONER};

    use super::*;

    fn volume(name: &str, home: &str) -> PersistentVolume {
        let annotations = json!({PROVISIONED_BY: SHARED_PROVISIONER, HOME: home});
        let spec = json!({"claimRef": {"namespace": "shop", "name": name}});
        from_value(json!({"metadata": {"name": name, "annotations": annotations}, "spec": spec}))
            .unwrap()
    }

    #[test]
    fn a_node_lists_its_claims_and_one_remedy() {
        let nodes: [Node; 1] = [from_value(json!({"metadata": {"name": "down"}})).unwrap()];
        let stored = [volume("a", "down"), volume("b", "down"), volume("c", "gone")];
        let cases = [
            (Target::Node("down"), 2, 1),
            (Target::Node("gone"), 1, 1),
            (Target::Volume("b"), 1, 1),
            (Target::Node("other"), 0, 0),
        ];
        for (target, claims, remedies) in cases {
            let text = render(target, &nodes, Some(&stored));
            assert_eq!(text.matches("only copy of claim shop/").count(), claims, "{text}");
            assert_eq!(text.matches(HOW_TO_RESTORE).count(), remedies, "{text}");
        }
        assert!(render(Target::Node("down"), &nodes, None).contains("it is unknown"));
        assert_eq!(render(Target::Node("other"), &nodes, None), "");
    }
}
