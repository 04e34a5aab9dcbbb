//! A fake device plug-in for tests, which serves gRPC on a real Unix socket.

use std::future::ready;
use std::path::Path;
use std::sync::{Arc, Mutex};

use futures::{FutureExt, StreamExt, stream};
use serde_json::json;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Request, Response, Status};
use tonic_prost::ProstCodec;

use super::messages::{
    self, AllocateResponse, Device, DeviceIds, DeviceIdsPerContainer, DeviceList,
    DevicePluginOptions, PreferredAllocationRequest, RegisterRequest,
};
use super::register::CALL_TIMEOUT;
use crate::layout::Layout;
use crate::plugins::grpc;

/// The resource that the fake plug-in offers. The built-in GPUs use the same resource name.
pub(crate) const RESOURCE: &str = "nvidia.com/gpu";

/// Builds devices from a list of IDs that are separated by spaces. An ID that starts with `!` gives
/// an unhealthy device.
pub(super) fn devices(ids: &str) -> Vec<Device> {
    let device = |id: &str| match id.strip_prefix('!') {
        Some(id) => Device { id: id.into(), health: "Unhealthy".into() },
        None => Device { id: id.into(), health: "Healthy".into() },
    };
    ids.split(' ').map(device).collect()
}

/// A device plug-in for tests, which stops when it is dropped. It prefers the last available
/// devices, and never responds to a request to allocate the device `hangs`.
pub(crate) struct FakePlugin {
    /// A log of the `Allocate` and `PreStart` calls, each with its device IDs.
    pub(crate) calls: Arc<Mutex<Vec<String>>>,
    _server: AbortOnDropHandle<()>,
}

impl FakePlugin {
    pub(crate) async fn start(data_dir: &Path, ids: &'static str) -> Self {
        let dir = Layout::of(data_dir).device_plugins();
        // Wait until the agent responds on `kubelet.sock`. The agent removes all sockets before
        // that, and would remove this plug-in's socket too.
        while register(&dir, "v0", RESOURCE).await.unwrap_err().code() == Code::Unavailable {
            tokio::task::yield_now().await;
        }
        let calls = Arc::<Mutex<Vec<String>>>::default();
        let server_calls = calls.clone();
        let listener = grpc::listen(&dir.join("fake.sock")).unwrap();
        let server = tokio::spawn(grpc::serve(listener, move |request| {
            let calls = server_calls.clone();
            let record_call = move |call: &str, ids: &DeviceIds| {
                calls.lock().unwrap().push(format!("{call} {}", ids.ids.join(",")))
            };
            match request.uri().path() {
                messages::OPTIONS => grpc::handle_unary_request(request, |(): ()| {
                    ready(Ok(DevicePluginOptions {
                        pre_start_required: true,
                        has_preference: true,
                    }))
                })
                .boxed(),
                messages::PREFERRED => {
                    grpc::handle_unary_request(request, |choices: PreferredAllocationRequest| {
                        let ids = choices.containers[0].available.iter().rev().cloned().collect();
                        ready(Ok(DeviceIdsPerContainer { containers: vec![DeviceIds { ids }] }))
                    })
                    .boxed()
                }
                messages::ALLOCATE => {
                    grpc::handle_unary_request(request, move |lists: DeviceIdsPerContainer| {
                        record_call("Allocate", &lists.containers[0]);
                        fake_allocate_response(lists.containers[0].ids.join(","))
                    })
                    .boxed()
                }
                messages::PRE_START => {
                    grpc::handle_unary_request(request, move |ids: DeviceIds| {
                        record_call("PreStart", &ids);
                        ready(Ok(()))
                    })
                    .boxed()
                }
                _ => {
                    let list = tower::service_fn(move |_: Request<()>| {
                        let first =
                            stream::iter([Ok::<_, Status>(DeviceList { devices: devices(ids) })]);
                        ready(Ok::<_, Status>(Response::new(first.chain(stream::pending()))))
                    });
                    let mut server =
                        tonic::server::Grpc::new(ProstCodec::<DeviceList, ()>::default());
                    async move { server.server_streaming(list, request).await }.boxed()
                }
            }
        }));
        for invalid in ["", "cpu", "kubernetes.io/a", "a.com/b c"] {
            register(&dir, "v1beta1", invalid).await.unwrap_err();
        }
        register(&dir, "v1beta1", RESOURCE).await.unwrap();
        Self { calls, _server: AbortOnDropHandle::new(server) }
    }
}

async fn register(dir: &Path, version: &str, name: &str) -> Result<(), Status> {
    let request = RegisterRequest {
        version: version.into(),
        endpoint: "fake.sock".into(),
        resource_name: name.into(),
    };
    grpc::call(&dir.join("kubelet.sock"), "/v1beta1.Registration/Register", request, CALL_TIMEOUT)
        .await
}

async fn fake_allocate_response(ids: String) -> Result<AllocateResponse, Status> {
    if ids == "hangs" {
        std::future::pending::<()>().await;
    }
    let access = json!({"envs": {"NVIDIA_VISIBLE_DEVICES": ids},
        "mounts": [{"container_path": "/driver", "host_path": "/usr/lib", "read_only": true}],
        "devices": [{"container_path": "/dev/card", "host_path": "/dev/zero", "permissions": "r"}],
        "annotations": {"cdi.k8s.io/a": "a.com/b=0,a.com/b=1", "key": "value"},
        "cdi_devices": [{"name": "a.com/b=1"}]});
    Ok(AllocateResponse { containers: vec![serde_json::from_value(access).unwrap()] })
}
