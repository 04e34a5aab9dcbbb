//! Loads the whole nftables table for NetworkPolicies, for example when the agent starts.
//!
//! If the table were deleted and created again, a packet that passes at that moment would not find
//! its pod in the deleted map. The pod would look as if no policy isolated it, so a forbidden
//! packet could get through. A reload therefore keeps the maps and chains, and only empties them.
//!
//! [`nft::load_table`] does the same for tables that are written in JSON. This table is written in
//! the text syntax of `nft`.

use skiff_network_host::nft::{self, ListedChain, ListedSet, Listing, NftError};
use tracing::warn;

use crate::rules::{BASE_TABLE_SCRIPT, DELETE_TABLE_SCRIPT, Ruleset, TABLE, TABLE_NAME};

/// Replaces the content of the table in one transaction, and creates the table if it is missing.
/// `content` is the script that would create the table with the `desired` rules.
pub(crate) async fn load_table(content: &str, desired: &Ruleset) -> Result<(), NftError> {
    match reload_existing_table(content, desired).await {
        Ok(true) => return Ok(()),
        Ok(false) => {}
        Err(err) => warn!(
            error = %err,
            "cannot reuse the nftables table for NetworkPolicies, creating it again instead"
        ),
    }
    nft::apply_script(&[DELETE_TABLE_SCRIPT, content].concat()).await
}

/// Replaces the content of the table if the table exists, and returns whether it exists.
async fn reload_existing_table(content: &str, desired: &Ruleset) -> Result<bool, NftError> {
    let Some(listing) = nft::observe(&["-t", "list", "table", "inet", TABLE_NAME]).await? else {
        return Ok(false);
    };
    nft::apply_script(&(plan_emptying(&listing, desired) + content)).await?;
    Ok(true)
}

/// Returns the script that empties the table in `listing`. It keeps the maps and chains that are
/// still needed, and deletes all other objects.
///
/// The kernel empties a deleted map at once, but a deleted set keeps its elements for the packets
/// that are being processed. So sets can be deleted and created again safely.
fn plan_emptying(listing: &Listing, desired: &Ruleset) -> String {
    // `flush table` deletes all rules, so that no rule refers to an object that must be deleted.
    let mut script = format!("flush table {TABLE}\n");

    for ListedSet { name, .. } in &listing.sets {
        script += &format!("delete set {TABLE} {name}\n");
    }

    // The elements of maps refer to chains, so handle the maps before the chains.
    for ListedSet { name, .. } in &listing.maps {
        let verb = if is_in_base_table("map", name) { "flush" } else { "delete" };
        script += &format!("{verb} map {TABLE} {name}\n");
    }

    for ListedChain { name, hook, .. } in &listing.chains {
        let is_needed = is_in_base_table("chain", name) || desired.chains.contains_key(name);
        // In `base.nft`, a chain with a hook is named after that hook.
        let has_wrong_hook = !hook.is_empty() && hook != name;
        if !is_needed || has_wrong_hook {
            script += &format!("delete chain {TABLE} {name}\n");
        }
    }
    script
}

/// Returns whether `base.nft` declares an object of this kind with this name.
fn is_in_base_table(kind: &str, name: &str) -> bool {
    BASE_TABLE_SCRIPT.contains(&format!("{kind} {name} {{"))
}
