//! Finds the roles that a user has outside the user's own namespace, and removes them in a purge.
//!
//! A binding refers to a user by name. If the binding were kept, the next user with the same name
//! would inherit the role.

use anyhow::{Context, bail};
use kube::Client;
use kube::api::{ListParams, Patch, PatchParams};
use serde_json::{Value, json};
use skiff_api::meta;
use skiff_client::Api;
use skiff_lifecycle::access::subjects::{BINDINGS, Binding, RBAC_GROUP, Subject};

use crate::skiffctl::shared::discover::percent_encode;

/// The maximum number of attempts to change a binding that another client keeps changing.
const MAX_PATCH_ATTEMPTS: usize = 20;

/// The user whose roles are looked up or removed.
#[derive(Clone, Copy)]
pub(super) struct UserInRoleBindings<'a> {
    pub(super) user: &'a str,
    /// False if a namespace with the user's name exists, but belongs to somebody else.
    pub(super) owns_namespace: bool,
}

impl UserInRoleBindings<'_> {
    /// Returns whether `subject` is the user, or a ServiceAccount in the user's namespace. Bindings
    /// inside that namespace are ignored, because removing the user empties all of them anyway.
    fn matches_subject(self, binding: &Binding, subject: &Subject) -> bool {
        let is_account = binding.is_account(subject, self.user);
        if !self.owns_namespace {
            return is_account;
        }
        binding.namespace != self.user
            && (is_account || binding.is_of_namespace(subject, self.user))
    }
}

/// All RoleBindings and ClusterRoleBindings of the cluster, each with the name of its resource.
/// They are listed only once for all users of a command.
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

    /// Warns about each role that the user will have, although `skiff user add` does not grant it.
    pub(super) fn warn_of_extra_roles_of_new_user(&self, user: &str) {
        for (subject, binding) in
            self.describe_matching_subjects(UserInRoleBindings { user, owns_namespace: true })
        {
            eprintln!("warning: {user} has further rights, because {binding} refers to {subject}");
        }
    }

    /// Warns about each role that remains bound after a user is removed without a purge.
    pub(super) fn warn_of_roles_left_by_removed_user(&self, holder: UserInRoleBindings<'_>) {
        for (subject, binding) in self.describe_matching_subjects(holder) {
            eprintln!(
                "warning: {binding} still refers to {subject}; the next user {} gets these \
                 rights, unless you change the binding or remove the user with --purge",
                holder.user
            );
        }
    }

    /// Removes `holder` from all bindings. The other subjects of the bindings are kept.
    pub(super) async fn remove_user_from_all_bindings(
        &self,
        client: &Client,
        holder: UserInRoleBindings<'_>,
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

    /// Finds the subjects that match `holder`. Returns a description of each subject, and of the
    /// binding that contains it.
    fn describe_matching_subjects(&self, holder: UserInRoleBindings<'_>) -> Vec<(String, String)> {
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

/// Removes `holder` from one binding. Reads the binding again first, because the purge of another
/// user may have changed it since it was listed.
async fn remove_from_binding(
    api: &Api<Value>,
    name: &str,
    holder: UserInRoleBindings<'_>,
) -> anyhow::Result<()> {
    let name = percent_encode(name);
    for _ in 0..MAX_PATCH_ATTEMPTS {
        let Some(object) = api.get_opt(&name).await? else { return Ok(()) };
        let binding = Binding::of(&object);
        let (removed, remaining): (Vec<&Subject>, Vec<&Subject>) =
            binding.subjects.iter().partition(|subject| holder.matches_subject(&binding, subject));
        // With the `resourceVersion`, the patch fails if another client has changed the binding in
        // the meantime.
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
    bail!("another program keeps changing the binding")
}

fn rbac_api(client: &Client, resource: &str, namespace: &str) -> Api<Value> {
    Api::of_resource(client.clone(), RBAC_GROUP, "v1", resource, namespace)
}
