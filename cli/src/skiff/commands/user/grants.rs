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

use crate::skiffctl::shared::discover::encode;

/// Attempts to change a binding that somebody else keeps changing.
const ATTEMPTS: usize = 20;

/// The user whose roles are meant.
#[derive(Clone, Copy)]
pub(super) struct Holder<'a> {
    pub(super) user: &'a str,
    /// False if the namespace of the user's name is somebody else's.
    pub(super) owns_namespace: bool,
}

impl Holder<'_> {
    /// Whether `subject` is the user or a ServiceAccount of the user's namespace. The bindings in
    /// that namespace do not count, because a removal empties them all.
    fn holds(self, binding: &Binding, subject: &Subject) -> bool {
        let is_account = binding.is_account(subject, self.user);
        if !self.owns_namespace {
            return is_account;
        }
        binding.namespace != self.user
            && (is_account || binding.is_of_namespace(subject, self.user))
    }
}

/// All bindings of the cluster, each with its resource. One list serves a whole class.
pub(super) struct Grants(Vec<(&'static str, Binding)>);

impl Grants {
    pub(super) async fn read(client: &Client) -> anyhow::Result<Self> {
        let mut bindings = Vec::new();
        for resource in BINDINGS {
            let listed = api(client, resource, "").list(&ListParams::default()).await;
            let listed = listed.with_context(|| format!("cannot list the {resource}"))?;
            bindings.extend(listed.iter().map(|object| (resource, Binding::of(object))));
        }
        Ok(Self(bindings))
    }

    /// Lists the roles that `skiff user add` does not give, but that the user will have.
    pub(super) fn warn_at_addition(&self, user: &str) {
        for (subject, binding) in self.describe(Holder { user, owns_namespace: true }) {
            eprintln!("warning: {user} has further rights, because {binding} names {subject}");
        }
    }

    /// Lists the roles that a removal without a purge leaves in place.
    pub(super) fn warn_after_removal(&self, holder: Holder<'_>) {
        for (subject, binding) in self.describe(holder) {
            eprintln!(
                "warning: {binding} still names {subject}; the next user {} gets these rights, \
                 unless you change the binding or remove the user with --purge",
                holder.user
            );
        }
    }

    /// Takes the holder out of all bindings. Their other subjects stay.
    pub(super) async fn take_out(&self, client: &Client, holder: Holder<'_>) -> anyhow::Result<()> {
        for (resource, binding) in &self.0 {
            if binding.subjects.iter().any(|subject| holder.holds(binding, subject)) {
                let api = api(client, resource, &binding.namespace);
                take_out_of(&api, &binding.name, holder).await.with_context(|| {
                    let binding = binding.describe();
                    format!("cannot change {binding}; remove the cause, and repeat this command")
                })?;
            }
        }
        Ok(())
    }

    /// Describes each subject that stands for the holder, and its binding.
    fn describe(&self, holder: Holder<'_>) -> Vec<(String, String)> {
        let mut found = Vec::new();
        for (_, binding) in &self.0 {
            for subject in &binding.subjects {
                if holder.holds(binding, subject) {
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
async fn take_out_of(api: &Api<Value>, name: &str, holder: Holder<'_>) -> anyhow::Result<()> {
    let name = encode(name);
    for _ in 0..ATTEMPTS {
        let Some(object) = api.get_opt(&name).await? else { return Ok(()) };
        let binding = Binding::of(&object);
        let (lost, kept): (Vec<&Subject>, Vec<&Subject>) =
            binding.subjects.iter().partition(|subject| holder.holds(&binding, subject));
        // The version makes the patch fail if somebody has changed the subjects meanwhile.
        let version = meta::resource_version(&object);
        let patch = json!({"metadata": {"resourceVersion": version}, "subjects": kept});
        match api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => continue,
            patched => patched?,
        };
        for subject in lost {
            let subject = binding.describe_subject(subject);
            println!("skiff: took {subject} out of {}", binding.describe());
        }
        return Ok(());
    }
    bail!("another program keeps changing it")
}

fn api(client: &Client, resource: &str, namespace: &str) -> Api<Value> {
    Api::of_resource(client.clone(), RBAC_GROUP, "v1", resource, namespace)
}
