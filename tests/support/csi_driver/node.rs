//! Serves the driver's CSI node service and the plug-in registration on one Unix socket, and
//! applies the injected faults to their calls.

use std::convert::Infallible;
use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::UnixListener;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tonic::Status;
use tonic_prost::ProstCodec;

use super::messages::{
    Capabilities, ExpandRequest, NodeCapability, NodeInfo, PluginInfo, PublishRequest,
    StageRequest, Topology, VolumePathRequest, VolumeStats, VolumeUsage,
};
use super::storage::Storage;
use super::{CsiDriver, Fault};

/// The numbers of the CSI node capabilities that the driver has: staging, volume statistics and
/// expansion.
const CAPABILITIES: [i64; 3] = [1, 2, 3];

type ResponseFuture = BoxFuture<'static, hyper::Response<tonic::body::Body>>;

/// The instance of the driver that runs on one node.
#[derive(Clone)]
pub(super) struct NodeService {
    pub(super) name: String,
    pub(super) socket: PathBuf,
    pub(super) storage: watch::Sender<Storage>,
}

/// A gRPC request, and the `Notify` that breaks the request's connection when it is notified.
struct GrpcCall(hyper::Request<Incoming>, Arc<Notify>);

impl NodeService {
    pub(super) async fn serve(self, listener: UnixListener) {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            let node = self.clone();
            let die = Arc::new(Notify::new());
            let died = die.clone();
            let service = hyper::service::service_fn(move |request| {
                node.clone().route(GrpcCall(request, die.clone())).map(Ok::<_, Infallible>)
            });
            let serving = http2::Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(stream), service)
                .boxed();
            connections.spawn(async move {
                tokio::select! {
                    _ = serving => {}
                    () = died.notified() => {}
                }
            });
        }
    }

    fn route(self, call: GrpcCall) -> ResponseFuture {
        let path = call.0.uri().path().to_owned();
        match path.as_str() {
            "/pluginregistration.Registration/GetInfo" => {
                self.handle_call::<(), _>(call, |node, _, _| {
                    let name = CsiDriver::NAME.into();
                    let endpoint = node.socket.display().to_string();
                    Ok(PluginInfo {
                        kind: "CSIPlugin".into(),
                        name,
                        endpoint,
                        versions: vec!["1.0.0".into()],
                    })
                })
            }
            "/pluginregistration.Registration/NotifyRegistrationStatus" => {
                self.handle_call::<bool, _>(call, |_, _, _| Ok(()))
            }
            "/csi.v1.Node/NodeGetInfo" => self.handle_call::<(), _>(call, |node, _, _| {
                let segments = [(format!("{}/rack", CsiDriver::NAME), node.name.clone())].into();
                Ok(NodeInfo {
                    id: format!("id-{}", node.name),
                    max_volumes: 20,
                    topology: Some(Topology { segments }),
                })
            }),
            "/csi.v1.Node/NodeGetCapabilities" => self.handle_call::<(), _>(call, |_, _, _| {
                Ok(Capabilities {
                    all: CAPABILITIES
                        .map(|capability| NodeCapability { rpc: Some(capability) })
                        .into(),
                })
            }),
            "/csi.v1.Node/NodeStageVolume" => self
                .handle_call::<StageRequest, _>(call, |node, storage, request| {
                    storage.stage(&node.name, request)
                }),
            "/csi.v1.Node/NodeUnstageVolume" => self
                .handle_call::<VolumePathRequest, _>(call, |node, storage, request| {
                    storage.unstage(&node.name, request)
                }),
            "/csi.v1.Node/NodePublishVolume" => self
                .handle_call::<PublishRequest, _>(call, |node, storage, request| {
                    storage.publish(&node.name, request)
                }),
            "/csi.v1.Node/NodeUnpublishVolume" => self
                .handle_call::<VolumePathRequest, _>(call, |_, storage, request| {
                    storage.unpublish(request)
                }),
            "/csi.v1.Node/NodeExpandVolume" => {
                self.handle_call::<ExpandRequest, _>(call, |_, storage, request| {
                    storage
                        .require_mounted(&request.path)
                        .map(|()| request.bytes.unwrap_or_default())
                })
            }
            "/csi.v1.Node/NodeGetVolumeStats" => {
                self.handle_call::<VolumePathRequest, _>(call, |_, _, _| {
                    Ok(VolumeStats {
                        usage: vec![VolumeUsage {
                            available: 300,
                            total: 1000,
                            used: 700,
                            unit: 1,
                        }],
                    })
                })
            }
            _ => self.handle_call::<(), ()>(call, |_, _, _| {
                Err(Status::unimplemented("unknown method"))
            }),
        }
    }

    fn handle_call<Q, A>(
        self,
        GrpcCall(request, die): GrpcCall,
        act: fn(&Self, &mut Storage, &Q) -> Result<A, Status>,
    ) -> ResponseFuture
    where
        Q: Message + Debug + Default + 'static,
        A: Message + Default + 'static,
    {
        let method = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
        let service = tower::service_fn(move |request: tonic::Request<Q>| {
            let node = self.clone();
            let die = die.clone();
            let method = method.clone();
            async move {
                let request = request.into_inner();
                let fault = node.begin_call(method, &request).await;
                let mut answer = Ok(A::default());
                if fault != Some(Fault::Lie) {
                    node.storage.send_modify(|storage| answer = act(&node, storage, &request));
                }
                if fault == Some(Fault::Die) {
                    die.notify_one();
                    std::future::pending::<()>().await;
                }
                answer.map(tonic::Response::new)
            }
            .boxed()
        });
        let mut server = tonic::server::Grpc::new(ProstCodec::<A, Q>::default());
        async move { server.unary(service, request).await }.boxed()
    }

    /// Records a call, and waits as long as the call has the fault `Hang`. Returns the fault that
    /// was injected when the call began, if any.
    async fn begin_call(&self, method: String, request: &(impl Message + Debug)) -> Option<Fault> {
        // If a request has a volume ID, the ID is its first field. Decoding the request as a
        // `String` reads that field.
        let volume = String::decode(request.encode_to_vec().as_slice()).unwrap_or_default();
        let key = (method, volume);
        let fault = self.storage.borrow().faults.get(&key).copied();
        let line = format!("{} {} {} {fault:?} {request:?}", key.0, key.1, self.name);
        self.storage.send_modify(|storage| storage.calls.push(line));
        let mut storage_rx = self.storage.subscribe();
        drop(storage_rx.wait_for(|storage| storage.faults.get(&key) != Some(&Fault::Hang)).await);
        fault
    }
}
