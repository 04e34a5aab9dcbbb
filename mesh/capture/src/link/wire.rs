//! The messages between the agent and a mesh proxy, and their encoding.
//!
//! Each message is one line of JSON. File descriptors are attached to the first byte of the line.
//!
//! During an upgrade, the agent and the proxy have different versions. Therefore add only fields
//! that have a default value.

use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use ipnet::IpNet;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::net::UnixStream;

use crate::{Listener, Namespace, Pod, PodInfo, Report, Role, Sockets};

/// The size of the buffer for the file descriptors of one message: one network namespace, and three
/// listeners for each of two IP families.
const CONTROL_BUFFER_BYTES: usize = rustix::cmsg_space!(ScmRights(7));
/// The maximum size of a message between the agent and a mesh proxy. A proxy's status report can be
/// large, because it needs about 25 bytes for each address and port that it lists.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

#[derive(Serialize, Deserialize)]
pub(super) enum Message {
    /// Describes a pod and carries its listening sockets. The agent sends this message for each new
    /// or changed pod. A proxy sends it right after connecting, once for each pod that it already
    /// serves.
    Put(Parcel),
    /// The agent tells a mesh proxy to stop serving the pod with this UID, because the pod's
    /// connections are no longer redirected to the proxy.
    Remove(String),
    /// The agent tells a proxy the cluster's pod address ranges.
    PodRanges(#[serde(with = "crate::model::ranges")] Vec<IpNet>),
    /// The agent allows a proxy to stop accepting connections while that proxy is shutting down.
    Relieved,
    /// Marks the end of the first messages on a connection to the agent. A mesh proxy first sends a
    /// `Put` for each pod that it already serves, and then this message.
    Hello,
    /// A mesh proxy tells the agent of its node which pods it serves, and whether it is shutting
    /// down.
    State(ProcessState),
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct ProcessState {
    pub(super) report: Arc<Report>,
    pub(super) is_retiring: bool,
    /// All addresses and ports of Services. A connection to a Service's IP address is refused if
    /// its port is not in this set.
    #[serde(default)]
    pub(super) listed: BTreeSet<SocketAddr>,
}

/// A pod's description in JSON, which the agent and a mesh proxy send to each other. The file
/// descriptors of the pod's network namespace and listening sockets are attached separately.
#[derive(Serialize, Deserialize)]
pub(super) struct Parcel {
    info: Arc<PodInfo>,
    id: u64,
    roles: Vec<Role>,
    /// Whether the pod's containers have terminated and will not restart. If so, the pod's
    /// connections must be closed.
    #[serde(default)]
    pub(super) has_ended: bool,
}

/// Returns a short path to the Unix socket in the open `directory`. The socket's real path may
/// exceed the limit of 108 bytes for a socket address.
pub(super) fn socket_path_in(directory: &File) -> String {
    format!("/proc/self/fd/{}/link", directory.as_raw_fd())
}

pub(super) async fn send_message(stream: &UnixStream, message: Message) -> io::Result<()> {
    send_with_descriptors(stream, message, &[]).await
}

pub(super) async fn send_pod(
    stream: &UnixStream,
    Pod { info, sockets }: &Pod,
    has_ended: bool,
) -> io::Result<()> {
    let roles = sockets.listeners.iter().map(|listener| listener.role).collect();
    let mut descriptors = vec![sockets.namespace.0.as_fd()];
    descriptors.extend(sockets.listeners.iter().map(|listener| listener.socket.as_fd()));
    let pod_message = Parcel { info: info.clone(), id: sockets.id, roles, has_ended };
    send_with_descriptors(stream, Message::Put(pod_message), &descriptors).await
}

async fn send_with_descriptors(
    stream: &UnixStream,
    message: Message,
    mut descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut line = serde_json::to_vec(&message)?;
    line.push(b'\n');
    let mut unsent = line.as_slice();
    while !unsent.is_empty() {
        let write = || {
            let mut space = [MaybeUninit::uninit(); CONTROL_BUFFER_BYTES];
            let mut control = SendAncillaryBuffer::new(&mut space);
            control.push(SendAncillaryMessage::ScmRights(descriptors));
            Ok(sendmsg(stream, &[IoSlice::new(unsent)], &mut control, SendFlags::NOSIGNAL)?)
        };
        let written = stream.async_io(Interest::WRITABLE, write).await?;
        unsent = &unsent[written..];
        // The file descriptors were attached to the first write. Do not send them again with the
        // rest of the line.
        descriptors = &[];
    }
    Ok(())
}

/// Reads messages from the Unix socket. It buffers the bytes and file descriptors that have arrived
/// but were not used yet.
#[derive(Default)]
pub(super) struct MessageReader {
    bytes: Vec<u8>,
    descriptors: VecDeque<OwnedFd>,
}

impl MessageReader {
    pub(super) async fn next_message(&mut self, stream: &UnixStream) -> io::Result<Message> {
        let mut searched = 0;
        while searched < MAX_MESSAGE_BYTES {
            if let Some(end) = self.bytes[searched..].iter().position(|byte| *byte == b'\n') {
                let after_line = self.bytes.split_off(searched + end + 1);
                let line = std::mem::replace(&mut self.bytes, after_line);
                return Ok(serde_json::from_slice(&line)?);
            }
            searched = self.bytes.len();
            stream.async_io(Interest::READABLE, || self.receive_chunk(stream)).await?;
        }
        Err(io::Error::other("a message between the agent and the mesh proxy is too long"))
    }

    /// Builds a [`Pod`] from its JSON description and its file descriptors. Both have arrived
    /// together over the Unix socket.
    pub(super) fn assemble_pod(
        &mut self,
        Parcel { info, id, roles, .. }: Parcel,
    ) -> io::Result<Pod> {
        let mut next_descriptor = || self.descriptors.pop_front().ok_or(io::ErrorKind::InvalidData);
        let namespace = Namespace(Arc::new(next_descriptor()?.into()));
        let listeners =
            roles.into_iter().map(|role| Ok(Listener { role, socket: next_descriptor()?.into() }));
        let listeners = listeners.collect::<io::Result<_>>()?;
        Ok(Pod { info, sockets: Arc::new(Sockets { id, namespace, listeners }) })
    }

    fn receive_chunk(&mut self, stream: &UnixStream) -> io::Result<()> {
        let mut chunk = [0; 4096];
        let mut space = [MaybeUninit::uninit(); CONTROL_BUFFER_BYTES];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let buffers = &mut [IoSliceMut::new(&mut chunk)];
        let received = recvmsg(stream, buffers, &mut control, RecvFlags::CMSG_CLOEXEC)?;
        // Stop if the kernel has dropped file descriptors. Otherwise one pod would get the
        // descriptors of the next pod.
        if received.flags.contains(ReturnFlags::CTRUNC) {
            return Err(io::Error::other(
                "file descriptors were lost between the agent and the mesh proxy; raise the \
                 limit of open files",
            ));
        }
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                self.descriptors.extend(descriptors);
            }
        }
        self.bytes.extend(&chunk[..received.bytes]);
        if received.bytes == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }
}
