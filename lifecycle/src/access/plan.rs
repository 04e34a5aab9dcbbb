//! Decides which users and join tokens a restore must remove from a backup's data. These are the
//! ones that were revoked after the backup was made.
//!
//! In this file, the *earlier* state is the data that is being restored, and the *later* state is
//! the data that it replaces.
//!
//! A revocation applies in two cases: the earlier state contains exactly the revoked object, or it
//! does not list the revocation yet. Suppose that a user or token was revoked and then created
//! again before the backup. The new user or token is then not affected.

use std::collections::{BTreeMap, HashSet};

use serde_json::{Value, json};
use skiff_api::meta;
use skiff_api::untyped::Place as _;
use skiff_api::validation::names::dns1123_label;
use skiff_apiserver::authz::node::NODE_USER_PREFIX;
use skiff_apiserver::object_keys;
use skiff_apiserver::pki::revocation::{self as stored, Revocations, Target, storage};
use skiff_store::{Snapshot, StoreError, Write};

use super::record::{Action, Record, Revocation, secret_field};
use super::subjects::{BINDINGS, Binding, RBAC_GROUP, Subject};
use super::{ACCOUNTS, TOKEN_PREFIX, USER_BINDING, USER_LABEL};

/// The knowledge that a restore has about the time after the backup. It consists of the list of
/// revoked users and tokens, and possibly the cluster's complete newer data. The default value
/// means that nothing is known.
#[derive(Debug, Default)]
pub struct Later {
    record: Record,
    /// The revocations of certificates, which tell the nodes that have been locked out.
    revocations: Revocations,
    state: Option<Snapshot>,
}

impl Later {
    /// Creates a `Later` that knows only the list of revoked users and join tokens, but not the
    /// rest of the cluster's newer data.
    pub fn of_record(record: Record) -> Self {
        Self { record, ..Self::default() }
    }

    /// Creates a `Later` from a complete snapshot of the newer cluster data that the restore
    /// replaces.
    pub(crate) fn from_state(state: Snapshot) -> Self {
        let record = read_record(&state);
        let revocations = read_revocations(&state);
        Self { record, revocations, state: Some(state) }
    }

    /// Adds the revocations from the master's file, which outlasts a damaged store.
    pub(crate) fn add_revocations(&mut self, revocations: &Revocations) {
        self.record.add_stored(revocations);
        self.revocations.extend(revocations.iter());
    }

    fn get_object(&self, key: &str) -> Option<Value> {
        read_object(self.state.as_ref()?, key)
    }

    /// Whether a command was interrupted while it revoked a user or token. Such a command has added
    /// `revocation` to the list of revoked credentials. But it has not deleted the ServiceAccount
    /// or the token's Secret.
    fn is_unfinished(&self, revocation: &Revocation) -> bool {
        let Some(object) = self.get_object(&Credential::from_revocation(revocation).store_key())
        else {
            return false;
        };
        let is_deleted = !meta::text(&object, "deletionTimestamp").is_empty();
        meta::uid(&object) == revocation.uid
            && !is_deleted
            && self.record.entries.contains(revocation)
    }

    /// Whether a role binding has `subject` among its subjects, in the newer cluster data that the
    /// restore replaces. `key` is the binding's store key.
    fn binding_has_subject(&self, key: &str, subject: &Subject) -> bool {
        self.get_object(key).is_some_and(|object| Binding::of(&object).subjects.contains(subject))
    }
}

/// A credential that can be revoked: a user's account, or a join token.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Credential {
    User(String),
    Token(String),
}

impl Credential {
    fn from_revocation(revocation: &Revocation) -> Self {
        let name = revocation.name.clone();
        if revocation.revokes_token() { Self::Token(name) } else { Self::User(name) }
    }

    /// Returns the store key of the user's ServiceAccount or of the token's Secret.
    fn store_key(&self) -> String {
        match self {
            Self::User(name) => object_keys::object("", "serviceaccounts", ACCOUNTS, name),
            Self::Token(id) => secret_key(&format!("{TOKEN_PREFIX}{id}")),
        }
    }
}

/// A user's account or a join token that is in the backup, but was revoked after the backup was
/// made. The restore keeps it revoked.
#[derive(Debug)]
pub(super) struct RevokedCredential {
    pub(super) access: Credential,
    /// Whether a newer account or token with the same name replaces the revoked one.
    pub(super) has_successor: bool,
    /// Whether the credential is a join token that lets masters join.
    pub(super) is_for_masters: bool,
}

/// A user's account or a join token that works after the restore, because Skiff has no record that
/// it was revoked.
#[derive(Debug)]
pub(super) struct ValidCredential {
    pub(super) access: Credential,
    /// Whether the same account or token also exists in the newer cluster data that the restore
    /// replaces.
    pub(super) exists_later: bool,
}

/// A subject that is removed from a role binding. The fields are texts for the message to the user.
#[derive(Debug)]
pub(super) struct RemovedSubject {
    pub(super) subject: String,
    pub(super) binding: String,
    pub(super) edit_command: Option<String>,
}

/// The changes that remove revoked users and join tokens from a backup's data. They cover the
/// revocations after the backup was made. The plan also lists the revoked and the valid
/// credentials, which the restore shows to the user.
#[derive(Debug, Default)]
pub struct Plan {
    /// The changed objects by their store keys. The value `None` deletes the object.
    changes: BTreeMap<String, Option<Value>>,
    pub(super) revoked: Vec<RevokedCredential>,
    pub(super) valid: Vec<ValidCredential>,
    pub(super) unbound: Vec<RemovedSubject>,
    /// The names of the nodes that were locked out after the backup was made.
    pub(super) locked_out_nodes: Vec<String>,
}

impl Plan {
    /// Plans which credentials to remove from `earlier`, the cluster data that is being restored.
    /// `later` says which users and join tokens have been revoked since that data was saved.
    pub fn new(earlier: &Snapshot, later: &Later) -> Self {
        let earlier_record = read_record(earlier);
        let mut record = earlier_record.clone();
        record.add(&later.record.entries);
        record.entries.retain(|revocation| !later.is_unfinished(revocation));

        // Copy the newer revocations into the restored data, so that a future restore finds them.
        let mut plan = Self::default();
        let known_earlier: HashSet<&Revocation> = earlier_record.entries.iter().collect();
        for revocation in record.entries.iter().filter(|entry| !known_earlier.contains(entry)) {
            let saved = revocation.to_stored();
            plan.changes.insert(secret_key(&saved.secret_name()), Some(new_secret(&saved)));
        }

        let mut removed_users = Vec::new();
        for (access, action) in find_revoked_credentials_in_backup(earlier, &known_earlier, &record)
        {
            let successor = find_recreated_credential(&access, earlier, later, &record);
            if let Credential::User(name) = &access
                && action >= Action::RemoveUser
            {
                removed_users.push(RemovedUser {
                    name: name.clone(),
                    has_namespace: user_namespace(earlier, name).is_some(),
                    has_successor: successor.is_some(),
                });
            }
            if successor.is_some() {
                plan.valid.push(ValidCredential { access: access.clone(), exists_later: true });
            }
            plan.revoke(access, earlier, successor);
        }
        plan.remove_users_from_bindings(earlier, later, &removed_users);
        plan.delete_locked_out_nodes(earlier, later);
        plan.note_credentials_valid_after_restore(earlier, later);
        plan
    }

    /// Returns the changed objects by their store keys. The value `None` deletes the object.
    pub(crate) fn changes(&self) -> &BTreeMap<String, Option<Value>> {
        &self.changes
    }

    /// Converts the planned changes into writes to the store.
    pub fn writes(&self) -> Result<Vec<Write>, StoreError> {
        let mut writes = Vec::new();
        for (key, object) in &self.changes {
            let write = match object {
                Some(object) => skiff_apiserver::write_of(key, object).map_err(|error| {
                    StoreError::Invalid(format!("cannot encode {key}: {error}"))
                })?,
                None => Write::Delete(key.as_str().into()),
            };
            writes.push(write);
        }
        Ok(writes)
    }

    /// Plans to delete a revoked account or token from the restored data. If a newer object with
    /// the same name exists (`successor`), the plan stores that object instead.
    fn revoke(&mut self, access: Credential, earlier: &Snapshot, successor: Option<Value>) {
        let key = access.store_key();
        let Some(object) = read_object(earlier, &key) else { return };
        self.revoked.push(RevokedCredential {
            access,
            has_successor: successor.is_some(),
            is_for_masters: !secret_field(&object, "auth-extra-groups").is_empty(),
        });
        self.changes.insert(key, successor);
    }

    /// `skiff user remove` has taken these users out of role bindings, but the backup still has the
    /// old bindings. This function plans the same removals for the restored data.
    fn remove_users_from_bindings(
        &mut self,
        earlier: &Snapshot,
        later: &Later,
        users: &[RemovedUser],
    ) {
        if users.is_empty() {
            return;
        }
        for resource in BINDINGS {
            let prefix = object_keys::prefix(RBAC_GROUP, resource, "");
            for (key, mut object) in list_objects(earlier, &prefix) {
                let binding = Binding::of(&object);
                let is_lost = |subject: &&Subject| {
                    users.iter().any(|user| {
                        // Keep the subject in the binding if the removed user was later added again
                        // and got this role back.
                        let is_granted_again =
                            user.has_successor && later.binding_has_subject(&key, subject);
                        user.removes_subject(&binding, subject) && !is_granted_again
                    })
                };
                let (lost, kept): (Vec<&Subject>, Vec<&Subject>) =
                    binding.subjects.iter().partition(is_lost);
                if lost.is_empty() {
                    continue;
                }
                // List the removed subjects for the restore's output. Leave out a user's
                // administrator RoleBinding in the user's own namespace, because `skiff user add`
                // repairs that binding.
                for subject in
                    lost.iter().filter(|subject| !is_user_in_own_binding(&binding, subject))
                {
                    self.unbound.push(RemovedSubject {
                        subject: binding.describe_subject(subject),
                        binding: binding.describe(),
                        edit_command: binding.skiffctl_edit_command(),
                    });
                }
                if !kept.is_empty() {
                    object.put(&["subjects"], json!(kept));
                } else if let Some(fields) = object.as_object_mut() {
                    fields.remove("subjects");
                }
                self.changes.insert(key, Some(object));
            }
        }
    }

    /// `skiff kubeconfig revoke --node` has deleted a stolen node's Node, because other nodes trust
    /// the address of every Node. This function plans the same deletion for the restored data,
    /// unless the node is known to have joined again.
    fn delete_locked_out_nodes(&mut self, earlier: &Snapshot, later: &Later) {
        let known_earlier = read_revocations(earlier);
        for stored::Revocation { time, target } in later.revocations.iter() {
            let Target::User(user) = &target else { continue };
            let Some(name) = user.strip_prefix(NODE_USER_PREFIX) else { continue };
            let key = object_keys::object("", "nodes", "", name);
            let is_after_backup = !known_earlier.cover(&target, time);
            let has_joined_again = later.get_object(&key).is_some();
            if is_after_backup && !has_joined_again && read_object(earlier, &key).is_some() {
                self.locked_out_nodes.push(name.to_owned());
                self.changes.insert(key, None);
            }
        }
    }

    /// Adds to `self.valid` the accounts and the unexpired join tokens that will still work after
    /// the restore.
    fn note_credentials_valid_after_restore(&mut self, earlier: &Snapshot, later: &Later) {
        let mut credentials = Vec::new();
        for (_, account) in
            list_objects(earlier, &object_keys::prefix("", "serviceaccounts", ACCOUNTS))
        {
            let name = meta::name(&account);
            if name != "default" && dns1123_label(name).is_empty() {
                credentials.push((Credential::User(name.to_owned()), account));
            }
        }
        for (_, secret) in list_objects(earlier, &secret_key(TOKEN_PREFIX)) {
            let id = meta::name(&secret).trim_start_matches(TOKEN_PREFIX);
            let expiry = meta::parse_time(&secret_field(&secret, "expiration"));
            if dns1123_label(id).is_empty()
                && expiry.is_none_or(|time| time > skiff_util::clock::now())
            {
                credentials.push((Credential::Token(id.to_owned()), secret));
            }
        }
        for (access, object) in credentials {
            let key = access.store_key();
            if !self.changes.contains_key(&key) {
                let exists_later =
                    later.get_object(&key).is_some_and(|other| has_same_uid(&other, &object));
                self.valid.push(ValidCredential { access, exists_later });
            }
        }
    }
}

/// A user who was removed after the backup was made. This refers to the backup that is being
/// restored.
struct RemovedUser {
    name: String,
    /// Whether the backup contains the user's namespace.
    has_namespace: bool,
    has_successor: bool,
}

impl RemovedUser {
    /// Whether the removal of this user takes `subject` out of `binding`.
    fn removes_subject(&self, binding: &Binding, subject: &Subject) -> bool {
        if self.has_namespace && binding.namespace == self.name {
            return !(self.has_successor && is_user_in_own_binding(binding, subject));
        }
        let is_of_namespace = self.has_namespace && binding.is_of_namespace(subject, &self.name);
        binding.is_account(subject, &self.name) || is_of_namespace
    }
}

/// Whether `binding` is the RoleBinding that `skiff user add` has created for a user, and `subject`
/// is that user's account.
fn is_user_in_own_binding(binding: &Binding, subject: &Subject) -> bool {
    binding.name == USER_BINDING && binding.is_account(subject, &binding.namespace)
}

/// Returns the accounts and tokens in the backup's data (`earlier`) that `record` lists as revoked.
/// One name may have been revoked several times. The result then has the action that removes the
/// most, such as a purge instead of a plain removal.
fn find_revoked_credentials_in_backup(
    earlier: &Snapshot,
    known_earlier: &HashSet<&Revocation>,
    record: &Record,
) -> BTreeMap<Credential, Action> {
    let mut actions = BTreeMap::<Credential, Action>::new();
    for revocation in &record.entries {
        let access = Credential::from_revocation(revocation);
        let object = read_object(earlier, &access.store_key()).or_else(|| match &access {
            // If the backup has no account for the user, check the revocation against the user's
            // namespace instead. The user may still have tokens of the ServiceAccounts in that
            // namespace.
            Credential::User(name) => user_namespace(earlier, name),
            Credential::Token(_) => None,
        });
        let Some(object) = object else { continue };

        let is_this_object = meta::uid(&object) == revocation.uid;
        // A revocation that the backup does not list is normally newer than the backup. But the
        // backup's list may have been deleted, so also check that the revocation is newer than the
        // object. An old revocation must not hit a newer account or token with the same name.
        let created = meta::parse_time(meta::text(&object, "creationTimestamp"));
        let is_later = !known_earlier.contains(revocation) && revocation.time > created;
        let follows_another = actions.contains_key(&access);
        if is_this_object || is_later || follows_another {
            let strongest = actions.entry(access).or_insert(revocation.action);
            *strongest = revocation.action.max(*strongest);
        }
    }
    actions
}

/// After an account or token was revoked, somebody may have created a new one with the same name.
/// Returns that new object, if it exists and has not been revoked too.
fn find_recreated_credential(
    access: &Credential,
    earlier: &Snapshot,
    later: &Later,
    record: &Record,
) -> Option<Value> {
    read_object(earlier, &access.store_key())?;
    let object = later.get_object(&access.store_key())?;
    if record.entries.iter().any(|revocation| revocation.uid == meta::uid(&object)) {
        return None;
    }
    // `skiff user remove --purge` also deletes the user's namespace. A later user with the same
    // name is then a different person, who must not get the old namespace back. So return the new
    // account only if the user's namespace has the same UID as in the backup.
    if let Credential::User(name) = access {
        let later_namespace = later.get_object(&namespace_key(name))?;
        if !has_same_uid(&later_namespace, &user_namespace(earlier, name)?) {
            return None;
        }
    }
    Some(object)
}

/// Reads the revoked users and join tokens in a cluster's data.
fn read_record(state: &Snapshot) -> Record {
    let list = read_object(state, &secret_key(storage::LIST_SECRET));
    let mut record = list.as_ref().map(Record::from_list_secret).unwrap_or_default();
    record.add_stored(&read_revocations(state));
    record
}

/// Reads the revocations that have a Secret of their own.
fn read_revocations(state: &Snapshot) -> Revocations {
    let prefix = secret_key(storage::NAME_PREFIX);
    let found = list_objects(state, &prefix).filter_map(|(_, object)| {
        let secret = serde_json::from_value(object).ok()?;
        stored::Revocation::from_secret(&secret)
    });
    found.collect()
}

/// Returns the Secret for a revocation, with the metadata that the API server would give it.
fn new_secret(revocation: &stored::Revocation) -> Value {
    let mut secret = revocation.to_secret();
    secret.put(&["metadata", "uid"], uuid::Uuid::new_v4().to_string());
    secret.put(&["metadata", "creationTimestamp"], meta::rfc3339(skiff_util::clock::now()));
    secret
}

fn user_namespace(state: &Snapshot, user: &str) -> Option<Value> {
    let namespace = read_object(state, &namespace_key(user))?;
    (meta::label(&namespace, USER_LABEL) == Some(user)).then_some(namespace)
}

fn has_same_uid(object: &Value, other: &Value) -> bool {
    meta::uid(object) == meta::uid(other)
}

fn secret_key(name: &str) -> String {
    object_keys::object("", "secrets", storage::NAMESPACE, name)
}

fn namespace_key(name: &str) -> String {
    object_keys::object("", "namespaces", "", name)
}

fn read_object(state: &Snapshot, key: &str) -> Option<Value> {
    serde_json::from_slice(&state.get(key)?.value).ok()
}

/// Returns the objects whose store keys begin with `prefix`, each with its key.
fn list_objects(state: &Snapshot, prefix: &str) -> impl Iterator<Item = (String, Value)> {
    state.range(&skiff_store::KeyRange::prefix(prefix)).filter_map(|entry| {
        let object = serde_json::from_slice(&entry.value).ok()?;
        Some((entry.key.to_string(), object))
    })
}
