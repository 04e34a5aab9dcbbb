//! The driver's node service and registrar on one socket, and the faults of their calls.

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
    AtPath, Capabilities, Expand, NodeCapability, NodeInfo, PluginInfo, Publish, Stage, Stats,
    Topology, Usage,
};
use super::storage::Storage;
use super::{CsiDriver, Fault};

/// Staging, statistics and expansion.
const CAPABILITIES: [i64; 3] = [1, 2, 3];

type Answer = BoxFuture<'static, hyper::Response<tonic::body::Body>>;

/// The driver on one node.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) socket: PathBuf,
    pub(super) storage: watch::Sender<Storage>,
}

/// A request, and the means to break its connection.
struct Call(hyper::Request<Incoming>, Arc<Notify>);

impl Node {
    pub(super) async fn serve(self, listener: UnixListener) {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            let node = self.clone();
            let die = Arc::new(Notify::new());
            let died = die.clone();
            let service = hyper::service::service_fn(move |request| {
                node.clone().route(Call(request, die.clone())).map(Ok::<_, Infallible>)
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

    fn route(self, call: Call) -> Answer {
        let path = call.0.uri().path().to_owned();
        match path.as_str() {
            "/pluginregistration.Registration/GetInfo" => {
                self.answer::<(), _>(call, |node, _, _| {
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
                self.answer::<bool, _>(call, |_, _, _| Ok(()))
            }
            "/csi.v1.Node/NodeGetInfo" => self.answer::<(), _>(call, |node, _, _| {
                let segments = [(format!("{}/rack", CsiDriver::NAME), node.name.clone())].into();
                Ok(NodeInfo {
                    id: format!("id-{}", node.name),
                    max_volumes: 20,
                    topology: Some(Topology { segments }),
                })
            }),
            "/csi.v1.Node/NodeGetCapabilities" => self.answer::<(), _>(call, |_, _, _| {
                Ok(Capabilities {
                    all: CAPABILITIES.map(|one| NodeCapability { rpc: Some(one) }).into(),
                })
            }),
            "/csi.v1.Node/NodeStageVolume" => {
                self.answer::<Stage, _>(call, |node, storage, one| storage.stage(&node.name, one))
            }
            "/csi.v1.Node/NodeUnstageVolume" => self
                .answer::<AtPath, _>(call, |node, storage, one| storage.unstage(&node.name, one)),
            "/csi.v1.Node/NodePublishVolume" => self
                .answer::<Publish, _>(call, |node, storage, one| storage.publish(&node.name, one)),
            "/csi.v1.Node/NodeUnpublishVolume" => {
                self.answer::<AtPath, _>(call, |_, storage, one| storage.unpublish(one))
            }
            "/csi.v1.Node/NodeExpandVolume" => self.answer::<Expand, _>(call, |_, storage, one| {
                storage.require_mounted(&one.path).map(|()| one.bytes.unwrap_or_default())
            }),
            "/csi.v1.Node/NodeGetVolumeStats" => self.answer::<AtPath, _>(call, |_, _, _| {
                Ok(Stats { usage: vec![Usage { available: 300, total: 1000, used: 700, unit: 1 }] })
            }),
            _ => {
                self.answer::<(), ()>(call, |_, _, _| Err(Status::unimplemented("unknown method")))
            }
        }
    }

    fn answer<Q, A>(
        self,
        Call(request, die): Call,
        act: fn(&Self, &mut Storage, &Q) -> Result<A, Status>,
    ) -> Answer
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
                let fault = node.begin(method, &request).await;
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

    /// Notes a call, waits while it hangs, and returns its fault.
    async fn begin(&self, method: String, request: &(impl Message + Debug)) -> Option<Fault> {
        // A volume's id is the first field of each request that has one.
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
