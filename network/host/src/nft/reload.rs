//! Loads the whole content of an nftables table while packets pass through that table.
//!
//! The simplest way would be to delete the table and to create it again in one transaction. But the
//! kernel does not stop packets for a transaction. A packet that the kernel is already processing
//! continues with the old rules. These rules use maps, and the kernel empties a deleted map at
//! once. So the packet finds no element, and its connection fails.
//!
//! So a reload keeps the chains, sets and maps that are still needed, and replaces only their rules
//! and elements. The old rules then find the new elements.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value as Json;
use tracing::warn;

use super::{ListedChain, ListedSet, Listing, NftError, Table, apply, observe};

/// The kind and the name of a chain, set or map, such as `("chain", "output")`.
type ObjectId = (&'static str, String);

/// Replaces the content of `table` in one transaction, and creates the table if it is missing.
///
/// `plan_content` returns the commands that would fill an empty table. It is called a second time
/// if the existing table cannot be reused. The table is then deleted and created again.
pub async fn load_table(
    table: Table<'_>,
    plan_content: impl Fn() -> Vec<Json>,
) -> Result<(), NftError> {
    match reload_existing_table(table, &plan_content).await {
        Ok(true) => return Ok(()),
        Ok(false) => {}
        Err(err) => warn!(
            table = table.name,
            error = %err,
            "cannot reuse the existing nftables table, creating it again instead"
        ),
    }

    let mut commands = table.renew();
    commands.extend(plan_content());
    apply(commands).await
}

/// Replaces the content of `table` if the table exists, and returns whether it exists.
async fn reload_existing_table(
    table: Table<'_>,
    plan_content: impl Fn() -> Vec<Json>,
) -> Result<bool, NftError> {
    // The option `-t` leaves out the elements, of which there can be many thousands.
    let Some(listing) = observe(&["-t", "list", "table", table.family, table.name]).await? else {
        return Ok(false);
    };
    let commands = plan_reload(table, listing, plan_content());
    apply(commands).await?;
    Ok(true)
}

/// Plans the commands that give an existing table a new content. `listing` is the existing table,
/// and `content` has the commands that would fill an empty table.
///
/// A set with a time-out keeps its elements, because packets have added them. For example, such a
/// set remembers the clients of a Service with session affinity.
fn plan_reload(table: Table<'_>, listing: Listing, mut content: Vec<Json>) -> Vec<Json> {
    let declared = content.iter().filter_map(Object::declared_by);
    let declarations: BTreeMap<ObjectId, Object> =
        declared.map(|object| (object.id(), object)).collect();

    // `add table` switches the table on again if somebody has made it dormant. `flush table`
    // deletes all rules, so that no rule refers to an object that must be deleted.
    let mut commands = vec![table.itself("add"), table.itself("flush")];

    // The elements of maps can refer to chains, so maps must be deleted before chains.
    let sets = listing.sets.into_iter().map(Object::Set);
    let maps = listing.maps.into_iter().map(Object::Map);
    let chains = listing.chains.into_iter().map(Object::Chain);
    let mut kept = BTreeSet::new();
    for existing in sets.chain(maps).chain(chains) {
        let id = existing.id();
        let (kind, name) = &id;
        let is_reusable = declarations.get(&id).is_some_and(|new| new.is_defined_like(&existing));
        if !is_reusable {
            commands.push(table.named("delete", kind, name));
            continue;
        }

        if let Object::Set(set) | Object::Map(set) = &existing
            && set.timeout_seconds.is_none()
        {
            commands.push(table.named("flush", kind, name));
        }
        kept.insert(id);
    }

    // Do not declare the kept objects again. `nft` adds flags to some sets when it creates them,
    // and the kernel would refuse a second declaration without these flags.
    content.retain(|command| {
        Object::declared_by(command).is_none_or(|object| !kept.contains(&object.id()))
    });
    commands.extend(content);
    commands
}

/// An object that a reload keeps or deletes.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Object {
    Set(ListedSet),
    Map(ListedSet),
    Chain(ListedChain),
}

/// A command that creates a chain, set or map.
#[derive(Deserialize)]
struct Declaration {
    add: Object,
}

impl Object {
    /// If `command` creates a chain, set or map, returns that object.
    fn declared_by(command: &Json) -> Option<Self> {
        Declaration::deserialize(command).ok().map(|declaration| declaration.add)
    }

    fn id(&self) -> ObjectId {
        match self {
            Self::Set(set) => ("set", set.name.clone()),
            Self::Map(map) => ("map", map.name.clone()),
            Self::Chain(chain) => ("chain", chain.name.clone()),
        }
    }

    /// Returns whether both objects have the same definition. If not, the existing object must be
    /// deleted and created again.
    ///
    /// The fields `flags` and `gc-interval` are not compared, because `nft` does not always list
    /// them as they were declared. So if you change these fields of a set, also rename the set.
    fn is_defined_like(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Set(own), Self::Set(other)) | (Self::Map(own), Self::Map(other)) => {
                own.key_type == other.key_type
                    && own.value_type == other.value_type
                    && own.timeout_seconds == other.timeout_seconds
                    && own.size == other.size
                    && own.policy == other.policy
            }
            (Self::Chain(own), Self::Chain(other)) => {
                own.kind == other.kind
                    && own.hook == other.hook
                    && own.priority == other.priority
                    && own.policy == other.policy
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const TABLE: Table<'static> = Table { family: "ip", name: "test" };

    /// Plans a reload, and returns each command as text, such as `flush map services`. Each object
    /// is given as its kind and its fields.
    fn plan_as_text(existing: &[(&str, Json)], declared: &[(&str, Json)]) -> Vec<String> {
        let listed: Vec<_> = existing.iter().map(|(kind, fields)| json!({*kind: fields})).collect();
        let declare = |(kind, fields): &(&str, Json)| TABLE.command("add", kind, fields.clone());
        let content = declared.iter().map(declare).collect();

        let as_text = |command: &Json| {
            let (verb, object) = command.as_object().unwrap().iter().next().unwrap();
            let (kind, fields) = object.as_object().unwrap().iter().next().unwrap();
            format!("{verb} {kind} {}", fields["name"].as_str().unwrap())
        };
        let listing = serde_json::from_value(json!({"nftables": listed})).unwrap();
        plan_reload(TABLE, listing, content).iter().map(as_text).collect()
    }

    #[test]
    fn unchanged_objects_are_emptied_unless_packets_fill_them() {
        let objects = [
            ("chain", json!({"name": "output", "type": "nat", "hook": "output", "prio": -100})),
            ("map", json!({"name": "services", "type": "ipv4_addr", "map": "verdict"})),
            ("set", json!({"name": "local", "type": "ipv4_addr"})),
            ("set", json!({"name": "clients", "type": "ipv4_addr", "timeout": 60})),
        ];
        assert_eq!(
            plan_as_text(&objects, &objects),
            ["add table test", "flush table test", "flush set local", "flush map services"]
        );
    }

    #[test]
    fn changed_and_unused_objects_are_deleted_with_the_chains_last() {
        let existing = [
            ("chain", json!({"name": "dispatch", "hook": "output"})),
            ("chain", json!({"name": "unused"})),
            ("map", json!({"name": "unused", "type": "ipv4_addr", "map": "verdict"})),
            ("set", json!({"name": "clients", "type": "ipv4_addr", "timeout": 60})),
        ];
        let declared = [
            ("chain", json!({"name": "dispatch"})),
            ("set", json!({"name": "clients", "type": "ipv4_addr", "timeout": 90})),
        ];
        assert_eq!(
            plan_as_text(&existing, &declared),
            [
                "add table test",
                "flush table test",
                "delete set clients",
                "delete map unused",
                "delete chain dispatch",
                "delete chain unused",
                "add chain dispatch",
                "add set clients",
            ]
        );
    }
}
