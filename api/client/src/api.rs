//! Typed API calls for the objects of one kind.

use std::marker::PhantomData;
use std::sync::Arc;

use futures::future::BoxFuture;
use kube::api::{DeleteParams, GetParams, ListParams, Patch, PatchParams, PostParams};
use kube::core::{ApiResource, DynamicObject, ObjectMeta, Request};
use kube::{Client, Error, Resource, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skiff_codec::{decode, encode};

use crate::target::{BuiltRequest, ResourceNameFunctions, UntypedResourceClient};

/// A client that reads and writes Kubernetes objects of the Rust type `K`, such as `Pod`. It works
/// either in one namespace or in all namespaces.
pub struct Api<K> {
    pub(crate) target: Arc<UntypedResourceClient>,
    object_type: PhantomData<fn() -> K>,
}

impl<K> Clone for Api<K> {
    fn clone(&self) -> Self {
        Self::from_target(Arc::clone(&self.target))
    }
}

impl<K: Resource<DynamicType = ()>> Api<K> {
    /// Creates a client for the objects in all namespaces, or for the objects of a cluster-scoped
    /// kind.
    pub fn all(client: Client) -> Self {
        Self::from_static_type(client, None)
    }

    /// Creates a client for the objects in one namespace.
    pub fn namespaced(client: Client, namespace: &str) -> Self {
        Self::from_static_type(client, Some(namespace))
    }

    /// Creates a client for the objects in `namespace`, or in all namespaces if `namespace` is
    /// empty.
    pub fn within(client: Client, namespace: &str) -> Self {
        if namespace.is_empty() { Self::all(client) } else { Self::namespaced(client, namespace) }
    }

    fn from_static_type(client: Client, namespace: Option<&str>) -> Self {
        let names: ResourceNameFunctions =
            [K::group, K::version, K::api_version, K::kind, K::plural];
        Self::from_target(UntypedResourceClient::from_resource_trait_functions(
            client, names, namespace,
        ))
    }
}

impl Api<Value> {
    /// Creates a client that returns the objects of all namespaces as untyped JSON. This is for
    /// callers that keep only a few fields of each object.
    pub fn json(client: Client, resource: ApiResource) -> Self {
        Self::from_target(UntypedResourceClient::new(client, resource, None))
    }
}

impl<K> Api<K> {
    /// Creates a client for a resource that has no dedicated Rust type. The client covers
    /// `namespace`, or all namespaces if `namespace` is empty.
    pub fn of_resource(
        client: Client,
        group: &str,
        version: &str,
        plural: &str,
        namespace: &str,
    ) -> Self {
        let kind = kube::core::GroupVersionKind::gvk(group, version, "");
        let resource = ApiResource::from_gvk_with_plural(&kind, plural);
        let namespace = (!namespace.is_empty()).then_some(namespace);
        Self::from_target(UntypedResourceClient::new(client, resource, namespace))
    }

    /// Converts this client into the `kube` crate's client for untyped objects.
    pub fn into_untyped(self) -> kube::Api<DynamicObject> {
        self.target.to_kube_api()
    }

    fn from_target(target: Arc<UntypedResourceClient>) -> Self {
        Self { target, object_type: PhantomData }
    }

    fn request_builder(&self) -> &Request {
        &self.target.request_builder
    }

    fn send(&self, request: BuiltRequest) -> BoxFuture<'_, Result<Value>> {
        self.target.send(request)
    }

    /// Creates an object, and returns only the metadata of the created object. This is for callers
    /// that already know the rest of the object.
    pub async fn create_for_metadata(&self, params: &PostParams, object: &K) -> Result<ObjectMeta>
    where
        K: Serialize,
    {
        let request = self.request_builder().create(params, encode_request_body(object)?);
        self.target.send_and_parse_metadata(request).await
    }

    /// Patches an object's status, and returns only the metadata of the patched object. This is for
    /// callers that already know the rest of the object.
    pub async fn patch_status_for_metadata(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<impl Serialize>,
    ) -> Result<ObjectMeta> {
        let request = self.request_builder().patch_subresource("status", name, params, patch);
        self.target.send_and_parse_metadata(request).await
    }

    /// Requests the deletion of an object.
    pub async fn delete(&self, name: &str, params: &DeleteParams) -> Result<()> {
        self.send(self.request_builder().delete(name, params)).await.map(drop)
    }
}

impl<K: DeserializeOwned> Api<K> {
    /// Reads the object with this name.
    pub async fn get(&self, name: &str) -> Result<K> {
        let request = self.request_builder().get(name, &GetParams::default());
        decode_without_managed_fields(self.send(request).await?)
    }

    /// Reads the object with this name. Returns `None` if the object does not exist.
    pub async fn get_opt(&self, name: &str) -> Result<Option<K>> {
        match self.get(name).await {
            Ok(object) => Ok(Some(object)),
            Err(Error::Api(status)) if status.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Lists the objects that `params` select.
    pub async fn list(&self, params: &ListParams) -> Result<Vec<K>> {
        let mut list = self.send(self.request_builder().list(params)).await?;
        let items = list.get_mut("items").and_then(Value::as_array_mut).map(std::mem::take);
        items.into_iter().flatten().map(decode_without_managed_fields).collect()
    }

    /// Lists the objects of a kind whose CRD may serve only some versions, or may be missing.
    /// `versions` has a client for each version. The list is empty if no version is served.
    pub async fn list_any_version(versions: impl IntoIterator<Item = Self>) -> Result<Vec<K>> {
        for api in versions {
            match api.list(&ListParams::default()).await {
                Err(Error::Api(status)) if status.code == 404 => {}
                listed => return listed,
            }
        }
        Ok(Vec::new())
    }

    /// Creates an object.
    pub async fn create(&self, params: &PostParams, object: &K) -> Result<K>
    where
        K: Serialize,
    {
        let object = encode_request_body(object)?;
        let request = self.request_builder().create(params, object);
        decode_without_managed_fields(self.send(request).await?)
    }

    /// Replaces an object.
    pub async fn replace(&self, name: &str, params: &PostParams, object: &K) -> Result<K>
    where
        K: Serialize,
    {
        let object = encode_request_body(object)?;
        let request = self.request_builder().replace(name, params, object);
        decode_without_managed_fields(self.send(request).await?)
    }

    /// Replaces the status of an object.
    pub async fn replace_status(&self, name: &str, params: &PostParams, object: &K) -> Result<K>
    where
        K: Serialize,
    {
        self.replace_subresource("status", name, params, object).await
    }

    /// Replaces a subresource of an object.
    pub async fn replace_subresource(
        &self,
        subresource: &str,
        name: &str,
        params: &PostParams,
        object: &K,
    ) -> Result<K>
    where
        K: Serialize,
    {
        let object = encode_request_body(object)?;
        let request = self.request_builder().replace_subresource(subresource, name, params, object);
        decode_without_managed_fields(self.send(request).await?)
    }

    /// Patches an object.
    pub async fn patch(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<impl Serialize>,
    ) -> Result<K> {
        let request = self.request_builder().patch(name, params, patch);
        decode_without_managed_fields(self.send(request).await?)
    }

    /// Patches the status of an object.
    pub async fn patch_status(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<impl Serialize>,
    ) -> Result<K> {
        let request = self.request_builder().patch_subresource("status", name, params, patch);
        decode_without_managed_fields(self.send(request).await?)
    }

    /// Sends `object` to a subresource in a POST request. The response has the type `T`, which may
    /// be a different kind than `K`.
    pub async fn create_subresource<T: DeserializeOwned>(
        &self,
        subresource: &str,
        name: &str,
        params: &PostParams,
        object: &impl Serialize,
    ) -> Result<T> {
        let object = encode_request_body(object)?;
        let request = self.request_builder().create_subresource(subresource, name, params, object);
        decode_without_managed_fields(self.send(request).await?)
    }
}

fn decode_without_managed_fields<T: DeserializeOwned>(mut value: Value) -> Result<T> {
    drop_managed_fields(&mut value);
    decode(&value).map_err(Error::SerdeError)
}

fn drop_managed_fields(object: &mut Value) {
    if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
        metadata.remove("managedFields");
    }
}

fn encode_request_body(object: &impl Serialize) -> Result<Vec<u8>> {
    encoded_json_to_bytes(encode(object))
}

fn encoded_json_to_bytes(encoded: serde_json::Result<Value>) -> Result<Vec<u8>> {
    encoded.and_then(|value| serde_json::to_vec(&value)).map_err(Error::SerdeError)
}
