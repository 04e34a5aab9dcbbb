//! UniquePodCidrs: rejects a Node's pod CIDR if it overlaps the pod CIDR of another Node, or if it
//! contains the address of a master.
//!
//! With overlapping CIDRs, two nodes would give the same addresses to their pods. The field cannot
//! be changed afterwards. Only new CIDRs are checked, so that a Node with an existing overlap can
//! still be updated.
//!
//! This plug-in does not detect an overlap between two Nodes that are written at the same time.
//! Skiff itself never causes such an overlap. Only its node IPAM controller assigns parts of the
//! cluster CIDR, and it assigns them one at a time.

use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Endpoints;
use serde_json::Value;

use crate::admission::{Attributes, Plugin};
use crate::error::{ApiError, invalid_field};
use crate::request::user::CONTROLLER_MANAGER;
use crate::stored::node_ranges::pod_cidrs;

pub(crate) struct UniquePodCidrs;

impl Plugin for UniquePodCidrs {
    fn needs_controllers(&self) -> bool {
        true
    }

    fn validate(&self, request: &Attributes<'_>, node: &Value) -> Result<(), ApiError> {
        if !request.is_write() || !request.is_for("", "nodes") {
            return Ok(());
        }
        let name = &request.info.name;
        let old_cidrs = request.old.map(pod_cidrs).unwrap_or_default();
        for new_cidr in pod_cidrs(node).into_iter().filter(|cidr| !old_cidrs.contains(cidr)) {
            let objects = request.objects;
            let fault =
                match objects.node_ranges.find_overlapping_node(objects.store(), new_cidr, name)? {
                    Some(owner) => format!("overlaps the pod CIDR of node {owner}"),
                    None if contains_master_address(request, new_cidr)? => {
                        "contains a master's address".to_owned()
                    }
                    None => continue,
                };
            let detail = format!("{fault}; omit this field to get a free range");
            let error = invalid_field("spec.podCIDRs", new_cidr.to_string().into(), &detail);
            return Err(ApiError::invalid("", "Node", name, vec![error]));
        }
        Ok(())
    }
}

/// Whether the pod CIDR `range` contains the address of a master. If agents routed such a range,
/// they would lose their connection to the API server. They would then never learn of a correction.
///
/// Always returns `false` for requests of the controller manager. Its IPAM controller assigns the
/// pod CIDRs of nodes. If a CIDR were rejected, that controller would try the same CIDR again and
/// again.
fn contains_master_address(request: &Attributes<'_>, range: IpNet) -> Result<bool, ApiError> {
    if request.user.name == CONTROLLER_MANAGER {
        return Ok(false);
    }
    let masters: Option<Endpoints> =
        request.decode_stored_object("", "endpoints", "default", "kubernetes")?;
    let subset = masters.and_then(|masters| masters.subsets?.into_iter().next());
    let addresses = subset.and_then(|subset| subset.addresses).unwrap_or_default();
    let mut ips = addresses.iter().filter_map(|address| address.ip.parse::<IpAddr>().ok());
    Ok(ips.any(|ip| range.contains(&ip)))
}
