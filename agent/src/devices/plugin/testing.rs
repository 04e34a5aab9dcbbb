//! A fake device plug-in on a real socket.

use std::future::ready;
use std::path::Path;
use std::sync::{Arc, Mutex};

use futures::{FutureExt, StreamExt, stream};
use serde_json::json;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Request, Response, Status};
use tonic_prost::ProstCodec;

use super::messages::{
    self, AllocateResponse, Choices, Device, DeviceList, IdLists, Ids, Options, RegisterRequest,
};
use super::register::TIMEOUT;
use crate::layout::Layout;
use crate::plugins::grpc;

/// The resource of the built-in GPUs, too.
pub(crate) const RESOURCE: &str = "nvidia.com/gpu";

/// Devices by id; `!` marks an unhealthy one.
pub(super) fn devices(ids: &str) -> Vec<Device> {
    let device = |id: &str| match id.strip_prefix('!') {
        Some(id) => Device { id: id.into(), health: "Unhealthy".into() },
        None => Device { id: id.into(), health: "Healthy".into() },
    };
    ids.split(' ').map(device).collect()
}

/// Prefers the last devices, never allocates the device `hangs`, and dies when dropped.
pub(crate) struct FakePlugin {
    /// `Allocate` and `PreStart`, with their devices.
    pub(crate) calls: Arc<Mutex<Vec<String>>>,
    _server: AbortOnDropHandle<()>,
}

impl FakePlugin {
    pub(crate) async fn start(data_dir: &Path, ids: &'static str) -> Self {
        let dir = Layout::of(data_dir).device_plugins();
        // The agent removes all sockets before it answers.
        while register(&dir, "v0", RESOURCE).await.unwrap_err().code() == Code::Unavailable {
            tokio::task::yield_now().await;
        }
        let calls = Arc::<Mutex<Vec<String>>>::default();
        let noted = calls.clone();
        let listener = grpc::listen(&dir.join("fake.sock")).unwrap();
        let server = tokio::spawn(grpc::serve(listener, move |request| {
            let calls = noted.clone();
            let note = move |call: &str, ids: &Ids| {
                calls.lock().unwrap().push(format!("{call} {}", ids.ids.join(",")))
            };
            match request.uri().path() {
                messages::OPTIONS => grpc::answer(request, |(): ()| {
                    ready(Ok(Options { pre_start_required: true, has_preference: true }))
                })
                .boxed(),
                messages::PREFERRED => grpc::answer(request, |choices: Choices| {
                    let ids = choices.containers[0].available.iter().rev().cloned().collect();
                    ready(Ok(IdLists { containers: vec![Ids { ids }] }))
                })
                .boxed(),
                messages::ALLOCATE => grpc::answer(request, move |lists: IdLists| {
                    note("Allocate", &lists.containers[0]);
                    allocate(lists.containers[0].ids.join(","))
                })
                .boxed(),
                messages::PRE_START => grpc::answer(request, move |ids: Ids| {
                    note("PreStart", &ids);
                    ready(Ok(()))
                })
                .boxed(),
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
    grpc::call(&dir.join("kubelet.sock"), "/v1beta1.Registration/Register", request, TIMEOUT).await
}

async fn allocate(ids: String) -> Result<AllocateResponse, Status> {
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
