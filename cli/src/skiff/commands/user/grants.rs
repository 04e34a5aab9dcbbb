//! Finds the roles that a user has outside the user's own namespace. `skiff user remove`
//! takes these roles away.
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

/// The maximum number of attempts to remove a user from a RoleBinding or ClusterRoleBinding. An
/// attempt fails if another client changes the binding at the same time.
const MAX_PATCH_ATTEMPTS: usize = 20;

/// The user whose roles are looked up or removed.
#[derive(Clone, Copy)]
pub(super) struct UserInRoleBindings<'a> {
    pub(super) user: &'a str,
    /// `skiff user add` gives each user a namespace with the user's name. This field is false if a
    /// namespace of that name exists, but was not created for this user.
    pub(super) owns_namespace: bool,
}

impl UserInRoleBindings<'_> {
    /// Returns whether the `subject` of `binding` is this user, or a ServiceAccount in the user's
    /// namespace. Bindings inside that namespace never match. `skiff user remove` deletes all their
    /// subjects in a separate step.
    fn matches_subject(self, binding: &Binding, subject: &Subject) -> bool {
        let is_account = binding.is_account(subject, self.user);
        if !self.owns_namespace {
            return is_account;
        }
        binding.namespace != self.user
            && (is_account || binding.is_of_namespace(subject, self.user))
    }
}

/// All RoleBindings and ClusterRoleBindings of the cluster. Each is paired with its resource name,
/// `rolebindings` or `clusterrolebindings`. A `skiff user` command lists them only once, even if it
/// handles many users.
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

    /// Prints a warning for each existing binding that already refers to a new user's name. Such a
    /// binding gives the user more rights than `skiff user add` grants.
    pub(super) fn warn_of_extra_roles_of_new_user(&self, user: &str) {
        for (subject, binding) in
            self.describe_matching_subjects(UserInRoleBindings { user, owns_namespace: true })
        {
            eprintln!("warning: {user} has further rights, because {binding} refers to {subject}");
        }
    }

    pub(super) fn has_user_subject(&self, name: &str) -> bool {
        self.0
            .iter()
            .flat_map(|(_, binding)| &binding.subjects)
            .any(|subject| subject.is_user(name))
    }

    /// Removes the user `holder` from all RoleBindings and ClusterRoleBindings. The other subjects
    /// of the bindings are kept.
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

    /// Finds the subjects of role bindings that refer to the user `holder`, or to a ServiceAccount
    /// in that user's namespace. Returns a description of each subject, and of the binding that
    /// contains it.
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

/// Removes the user `holder` from the RoleBinding or ClusterRoleBinding `name`. Reads the binding
/// again first, because the removal of another user may have changed it since it was listed.
async fn remove_from_binding(
    api: &Api<Value>,
    name: &str,
    holder: UserInRoleBindings<'_>,
) -> anyhow::Result<()> {
    for _ in 0..MAX_PATCH_ATTEMPTS {
        let Some(object) = api.get_opt(name).await? else { return Ok(()) };
        let binding = Binding::of(&object);
        let (removed, remaining): (Vec<&Subject>, Vec<&Subject>) =
            binding.subjects.iter().partition(|subject| holder.matches_subject(&binding, subject));
        // With the `resourceVersion`, the patch fails if another client has changed the binding in
        // the meantime.
        let version = meta::resource_version(&object);
        let patch = json!({"metadata": {"resourceVersion": version}, "subjects": remaining});
        match api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => continue,
            patched => patched?,
        };
        for subject in removed {
            let subject = binding.describe_subject(subject);
            println!("skiff: took {subject} out of {}", binding.describe());
        }
        return Ok(());
    }
    bail!(
        "cannot remove the user from a role binding, because another program keeps changing the \
         binding"
    )
}

fn rbac_api(client: &Client, resource: &str, namespace: &str) -> Api<Value> {
    Api::of_resource(client.clone(), RBAC_GROUP, "v1", resource, namespace)
}
