//! Lists the roles that a user has beyond the user's namespace, and takes them away in a purge.
//!
//! A role is bound to a name. So the next user of that name would inherit it.

use anyhow::{Context, bail};
use kube::Client;
use kube::api::{ListParams, Patch, PatchParams};
use serde_json::{Value, json};
use skiff_api::meta;
use skiff_client::Api;
use skiff_lifecycle::access::subjects::{BINDINGS, Binding, RBAC_GROUP, Subject};

use crate::skiffctl::shared::discover::percent_encode;

/// Attempts to change a binding that somebody else keeps changing.
const MAX_PATCH_ATTEMPTS: usize = 20;

/// The user whose roles are meant.
#[derive(Clone, Copy)]
pub(super) struct RoleHolder<'a> {
    pub(super) user: &'a str,
    /// False if the namespace of the user's name is somebody else's.
    pub(super) owns_namespace: bool,
}

impl RoleHolder<'_> {
    /// Whether `subject` is the user or a ServiceAccount of the user's namespace. The bindings in
    /// that namespace do not count, because a removal empties them all.
    fn matches_subject(self, binding: &Binding, subject: &Subject) -> bool {
        let is_account = binding.is_account(subject, self.user);
        if !self.owns_namespace {
            return is_account;
        }
        binding.namespace != self.user
            && (is_account || binding.is_of_namespace(subject, self.user))
    }
}

/// All bindings of the cluster, each with its resource. One list serves a whole class.
pub(super) struct AllRoleBindings(Vec<(&'static str, Binding)>);

impl AllRoleBindings {
    pub(super) async fn read(client: &Client) -> anyhow::Result<Self> {
        let mut bindings = Vec::new();
        for resource in BINDINGS {
            let listed = rbac_api(client, resource, "").list(&ListParams::default()).await;
            let listed = listed.with_context(|| format!("cannot list the {resource}"))?;
            bindings.extend(listed.iter().map(|object| (resource, Binding::of(object))));
        }
        Ok(Self(bindings))
    }

    /// Lists the roles that `skiff user add` does not give, but that the user will have.
    pub(super) fn warn_at_addition(&self, user: &str) {
        for (subject, binding) in
            self.describe_matching_subjects(RoleHolder { user, owns_namespace: true })
        {
            eprintln!("warning: {user} has further rights, because {binding} names {subject}");
        }
    }

    /// Lists the roles that a removal without a purge leaves in place.
    pub(super) fn warn_after_removal(&self, holder: RoleHolder<'_>) {
        for (subject, binding) in self.describe_matching_subjects(holder) {
            eprintln!(
                "warning: {binding} still names {subject}; the next user {} gets these rights, \
                 unless you change the binding or remove the user with --purge",
                holder.user
            );
        }
    }

    /// Takes the holder out of all bindings. Their other subjects stay.
    pub(super) async fn remove_holder(
        &self,
        client: &Client,
        holder: RoleHolder<'_>,
    ) -> anyhow::Result<()> {
        for (resource, binding) in &self.0 {
            if binding.subjects.iter().any(|subject| holder.matches_subject(binding, subject)) {
                let api = rbac_api(client, resource, &binding.namespace);
                remove_from_binding(&api, &binding.name, holder).await.with_context(|| {
                    let binding = binding.describe();
                    format!("cannot change {binding}; remove the cause, and repeat this command")
                })?;
            }
        }
        Ok(())
    }

    /// Describes each subject that stands for the holder, and its binding.
    fn describe_matching_subjects(&self, holder: RoleHolder<'_>) -> Vec<(String, String)> {
        let mut found = Vec::new();
        for (_, binding) in &self.0 {
            for subject in &binding.subjects {
                if holder.matches_subject(binding, subject) {
                    let subject = binding.describe_subject(subject);
                    found.push((subject, binding.describe()));
                }
            }
        }
        found
    }
}

/// Takes the holder out of one binding. Reads the binding again, because the purge of another user
/// may have changed it since the list.
async fn remove_from_binding(
    api: &Api<Value>,
    name: &str,
    holder: RoleHolder<'_>,
) -> anyhow::Result<()> {
    let name = percent_encode(name);
    for _ in 0..MAX_PATCH_ATTEMPTS {
        let Some(object) = api.get_opt(&name).await? else { return Ok(()) };
        let binding = Binding::of(&object);
        let (removed, remaining): (Vec<&Subject>, Vec<&Subject>) =
            binding.subjects.iter().partition(|subject| holder.matches_subject(&binding, subject));
        // The version makes the patch fail if somebody has changed the subjects meanwhile.
        let version = meta::resource_version(&object);
        let patch = json!({"metadata": {"resourceVersion": version}, "subjects": remaining});
        match api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => continue,
            patched => patched?,
        };
        for subject in removed {
            let subject = binding.describe_subject(subject);
            println!("skiff: took {subject} out of {}", binding.describe());
        }
        return Ok(());
    }
    bail!("another program keeps changing it")
}

fn rbac_api(client: &Client, resource: &str, namespace: &str) -> Api<Value> {
    Api::of_resource(client.clone(), RBAC_GROUP, "v1", resource, namespace)
}
