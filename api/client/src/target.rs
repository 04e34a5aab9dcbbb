//! The part of an [`Api`](crate::Api) that is not generic, so that it is compiled only once for all
//! kinds.
//!
//! The futures are boxed, because the body of an `async fn` would be compiled again in each crate
//! that awaits it.

use std::borrow::Cow;
use std::sync::Arc;

use futures::future::BoxFuture;
use kube::core::{ApiResource, DynamicObject, DynamicResourceScope, ObjectMeta, Request, request};
use kube::{Client, Error, Resource, Result};
use serde_json::Value;

/// An HTTP request that `kube` has built, or the error from building it.
pub(crate) type BuiltRequest = Result<http::Request<Vec<u8>>, request::Error>;
/// The functions of a [`Resource`] that return its group, version, API version, kind and plural
/// name, in this order.
pub(crate) type ResourceNameFunctions = [fn(&()) -> Cow<'_, str>; 5];

/// The destination of API requests: one resource on one server, either in one namespace or in all
/// namespaces.
pub(crate) struct UntypedResourceClient {
    client: Client,
    resource: ApiResource,
    namespace: Option<String>,
    pub(crate) request_builder: Request,
}

impl UntypedResourceClient {
    pub(crate) fn new(client: Client, resource: ApiResource, namespace: Option<&str>) -> Arc<Self> {
        let request_builder = Request::new(DynamicObject::url_path(&resource, namespace));
        Arc::new(Self {
            client,
            resource,
            namespace: namespace.map(str::to_owned),
            request_builder,
        })
    }

    pub(crate) fn from_resource_trait_functions(
        client: Client,
        names: ResourceNameFunctions,
        namespace: Option<&str>,
    ) -> Arc<Self> {
        let [group, version, api_version, kind, plural] = names.map(|name| name(&()).into_owned());
        Self::new(client, ApiResource { group, version, api_version, kind, plural }, namespace)
    }

    /// Returns the `kube` crate's client for the same resource and namespace. That client returns
    /// objects of the type `T`.
    pub(crate) fn to_kube_api<T>(&self) -> kube::Api<T>
    where
        T: Resource<DynamicType = ApiResource, Scope = DynamicResourceScope>,
    {
        let client = self.client.clone();
        match &self.namespace {
            Some(namespace) => kube::Api::namespaced_with(client, namespace, &self.resource),
            None => kube::Api::all_with(client, &self.resource),
        }
    }

    /// Sends a request and reads the response.
    pub(crate) fn send(&self, request: BuiltRequest) -> BoxFuture<'_, Result<Value>> {
        Box::pin(async move { self.client.request(request.map_err(Error::BuildRequest)?).await })
    }

    /// Sends a request and reads only the metadata of the response.
    pub(crate) fn send_and_parse_metadata(
        &self,
        request: BuiltRequest,
    ) -> BoxFuture<'_, Result<ObjectMeta>> {
        Box::pin(async move {
            let text = self.client.request_text(request.map_err(Error::BuildRequest)?).await?;
            skiff_codec::parse_metadata(&text).map_err(Error::SerdeError)
        })
    }
}
