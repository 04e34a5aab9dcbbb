//! Forwards local ports to Services, for the dashboard's Open button.
//!
//! Each Service gets a separate port, and therefore a separate origin in the browser. If a Service
//! were served under the dashboard's origin, the Service's scripts could read the dashboard's
//! token.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, bail};
use futures::FutureExt;
use k8s_openapi::api::core::v1::{Pod, Service};
use skiff_api::pod::{is_deleting, is_ready};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;

use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::typed::{decode, decode_or_warn, text};
use crate::skiffctl::shared::{pod_port, streams, target};
use crate::skiffctl::troubleshooting::port_forward;

/// The port-forward protocol reports a failed connection to a pod, but not a successful one. If a
/// trial connection neither fails nor ends within this time, it counts as successful.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The local addresses that forward to Services, by namespace, Service name and Service port. The
/// ports stay open until `skiffctl` exits.
#[derive(Default)]
pub(super) struct ForwardedPorts(Mutex<HashMap<(String, String, u16), SocketAddr>>);

impl ForwardedPorts {
    /// Returns a local address that forwards to a Service in the session's namespace. Opens the
    /// local port if it is not open yet.
    pub(super) async fn ensure_forwarded(
        &self,
        session: Session,
        service: String,
        port: u16,
    ) -> anyhow::Result<SocketAddr> {
        let key = (session.namespace.clone(), service.clone(), port);
        let backend = Rc::new(ServiceBackend { session, service, port });
        // Try a connection now, because the dashboard can show the reason for a failure. If the
        // browser's connection fails later, the browser shows no reason.
        let (pod, remote) = backend.pick_ready_pod(0).await?;
        let probe =
            pod_port::open(&streams::pod_api(&backend.session, &key.0)?, &pod, remote).await;
        let probe = probe.with_context(|| {
            format!("cannot forward a port to pod {pod} through the subresource pods/portforward")
        })?;
        if is_refused(probe.into_stream()).await {
            bail!(
                "Nothing listens on port {remote} in pod {pod}. Check that the Service's \
                 targetPort is the port on which the application listens."
            );
        }
        let mut addresses = self.0.lock().await;
        if let Some(address) = addresses.get(&key) {
            return Ok(*address);
        }
        let listener = TcpListener::from_std(crate::published::listen("127.0.0.1", 0)?)?;
        let address = listener.local_addr()?;
        addresses.insert(key, address);
        tokio::task::spawn_local(backend.accept_and_forward(listener).boxed_local());
        Ok(address)
    }
}

/// A port of a Service. A local port forwards its connections to this port.
struct ServiceBackend {
    session: Session,
    service: String,
    port: u16,
}

impl ServiceBackend {
    async fn accept_and_forward(self: Rc<Self>, listener: TcpListener) {
        for connection_number in 0..=usize::MAX {
            let stream = super::accept_with_retry(&listener).await;
            let backend = Rc::clone(&self);
            let forwarding = async move {
                if let Err(error) = backend.forward_connection(connection_number, stream).await {
                    warn(&format!(
                        "cannot forward a connection to Service {}: {error:#}",
                        backend.service
                    ));
                }
            };
            tokio::task::spawn_local(forwarding.boxed_local());
        }
    }

    async fn forward_connection(
        &self,
        connection_number: usize,
        stream: TcpStream,
    ) -> anyhow::Result<()> {
        let (pod, port) = self.pick_ready_pod(connection_number).await?;
        let pods = streams::pod_api(&self.session, &self.session.namespace)?;
        pod_port::forward(&pods, &pod, port, stream).await
    }

    /// Picks one of the Service's ready pods by round robin, and returns the pod's name and port.
    /// Each connection picks again, so that new connections reach the new pods after a rollout.
    async fn pick_ready_pod(&self, connection_number: usize) -> anyhow::Result<(String, u16)> {
        let Self { session, service: name, port } = self;
        let path = session.kinds().await?.find("services")?.object_path(&session.namespace, name);
        let service: Service = decode(&session.get(&path).await?)?;
        let pods = target::find_pods(session, &format!("service/{name}")).await?;
        let mut pods: Vec<Pod> = pods.iter().filter_map(decode_or_warn).collect();
        pods.retain(is_serving);
        let pod = (pods.get(connection_number % pods.len().max(1))).with_context(|| {
            format!("Service {name} has no ready pod; the Service's trace shows why")
        })?;
        let forward = port_forward::plan_forward(&port.to_string(), Some(&service), pod)?;
        Ok((text(&pod.metadata.name).to_owned(), forward.remote))
    }
}

/// Whether the pod refuses the connection of a new port-forward. Sends no data to the pod.
///
/// Other failures do not count, because a server may well reset a connection that sends nothing.
async fn is_refused(socket: WebSocketStream<impl AsyncRead + AsyncWrite + Unpin>) -> bool {
    let trial = pod_port::copy_in_both_directions(socket, tokio::io::empty());
    match timeout(PROBE_TIMEOUT, trial).await {
        Ok(Err(error)) => error.to_string().to_lowercase().contains("connection refused"),
        Ok(Ok(())) | Err(_) => false,
    }
}

fn is_serving(pod: &Pod) -> bool {
    !is_deleting(pod) && is_ready(pod)
}

#[cfg(test)]
mod tests {
    use futures::SinkExt;
    use tokio_tungstenite::tungstenite::Message;
    use tokio_tungstenite::tungstenite::protocol::Role;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_refused_connection_means_that_nothing_listens() {
        let cases = [
            ("refused", Some("\x01error forwarding: Connection refused (os error 111)"), true),
            ("reset", Some("\x01error forwarding: Connection reset by peer"), false),
            ("greeting", Some("\0SSH-2.0"), false),
            ("silence", None, false),
        ];
        for (name, answer, expected) in cases {
            let (client_end, agent_end) = tokio::io::duplex(999);
            let mut agent = WebSocketStream::from_raw_socket(agent_end, Role::Server, None).await;
            let socket = WebSocketStream::from_raw_socket(client_end, Role::Client, None).await;
            let opening: [&'static [u8]; 3] = [b"\xff", b"\0P\0", b"\x01P\0"];
            for message in opening.into_iter().chain(answer.map(str::as_bytes)) {
                agent.send(Message::binary(message)).await.unwrap();
            }
            assert_eq!(is_refused(socket).await, expected, "{name}");
        }
    }
}
