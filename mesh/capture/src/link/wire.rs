//! Messages of the link: lines of JSON, with descriptors attached to a line's first byte.
//!
//! During an upgrade the two ends differ in version. Add only fields that have a default.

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

/// Room for a namespace and the listeners of two IP families.
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(7));
/// Longest message. A report has about 25 bytes for each port in its scope.
const LINE_BYTES: usize = 16 << 20;

#[derive(Serialize, Deserialize)]
pub(super) enum Message {
    /// A new or changed pod. A process sends those that it holds, before `Hello`.
    Put(Parcel),
    /// From the agent: the pod with this UID is no longer captured.
    Remove(String),
    /// From the agent: the range of all pods.
    PodRanges(#[serde(with = "crate::model::ranges")] Vec<IpNet>),
    /// From the agent: a retiring process may stop accepting.
    Relieved,
    /// From a process: it has handed back all its pods.
    Hello,
    /// From a process.
    State(ProcessState),
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct ProcessState {
    pub(super) report: Arc<Report>,
    pub(super) is_retiring: bool,
    /// Ports of Services. The other ports of these addresses lead nowhere.
    #[serde(default)]
    pub(super) listed: BTreeSet<SocketAddr>,
}

/// A pod without its descriptors.
#[derive(Serialize, Deserialize)]
pub(super) struct Parcel {
    info: Arc<PodInfo>,
    id: u64,
    roles: Vec<Role>,
    /// Whether its containers have ended for good, so that its connections have to close.
    #[serde(default)]
    pub(super) has_ended: bool,
}

/// The socket in an open directory. Its real path may exceed the 108 bytes of an address.
pub(super) fn socket_in(directory: &File) -> String {
    format!("/proc/self/fd/{}/link", directory.as_raw_fd())
}

pub(super) async fn send(stream: &UnixStream, message: Message) -> io::Result<()> {
    send_with(stream, message, &[]).await
}

pub(super) async fn send_pod(
    stream: &UnixStream,
    Pod { info, sockets }: &Pod,
    has_ended: bool,
) -> io::Result<()> {
    let roles = sockets.listeners.iter().map(|one| one.role).collect();
    let mut descriptors = vec![sockets.namespace.0.as_fd()];
    descriptors.extend(sockets.listeners.iter().map(|one| one.socket.as_fd()));
    let parcel = Parcel { info: info.clone(), id: sockets.id, roles, has_ended };
    send_with(stream, Message::Put(parcel), &descriptors).await
}

async fn send_with(
    stream: &UnixStream,
    message: Message,
    mut descriptors: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let mut line = serde_json::to_vec(&message)?;
    line.push(b'\n');
    let mut rest = line.as_slice();
    while !rest.is_empty() {
        let write = || {
            let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
            let mut control = SendAncillaryBuffer::new(&mut space);
            control.push(SendAncillaryMessage::ScmRights(descriptors));
            Ok(sendmsg(stream, &[IoSlice::new(rest)], &mut control, SendFlags::NOSIGNAL)?)
        };
        let written = stream.async_io(Interest::WRITABLE, write).await?;
        (rest, descriptors) = (&rest[written..], &[]);
    }
    Ok(())
}

/// Bytes and descriptors that have arrived.
#[derive(Default)]
pub(super) struct Reader {
    bytes: Vec<u8>,
    descriptors: VecDeque<OwnedFd>,
}

impl Reader {
    pub(super) async fn next(&mut self, stream: &UnixStream) -> io::Result<Message> {
        let mut searched = 0;
        while searched < LINE_BYTES {
            if let Some(end) = self.bytes[searched..].iter().position(|byte| *byte == b'\n') {
                let rest = self.bytes.split_off(searched + end + 1);
                return Ok(serde_json::from_slice(&std::mem::replace(&mut self.bytes, rest))?);
            }
            searched = self.bytes.len();
            stream.async_io(Interest::READABLE, || self.read(stream)).await?;
        }
        Err(io::Error::other("a message is too long"))
    }

    /// Joins a pod with its descriptors.
    pub(super) fn unpack(&mut self, Parcel { info, id, roles, .. }: Parcel) -> io::Result<Pod> {
        let mut next = || self.descriptors.pop_front().ok_or(io::ErrorKind::InvalidData);
        let namespace = Namespace(Arc::new(next()?.into()));
        let listeners = roles.into_iter().map(|role| Ok(Listener { role, socket: next()?.into() }));
        let listeners = listeners.collect::<io::Result<_>>()?;
        Ok(Pod { info, sockets: Arc::new(Sockets { id, namespace, listeners }) })
    }

    fn read(&mut self, stream: &UnixStream) -> io::Result<()> {
        let mut chunk = [0; 4096];
        let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let buffers = &mut [IoSliceMut::new(&mut chunk)];
        let read = recvmsg(stream, buffers, &mut control, RecvFlags::CMSG_CLOEXEC)?;
        // Going on would give one pod the descriptors of the next.
        if read.flags.contains(ReturnFlags::CTRUNC) {
            return Err(io::Error::other("descriptors were lost; raise the limit of open files"));
        }
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                self.descriptors.extend(descriptors);
            }
        }
        self.bytes.extend(&chunk[..read.bytes]);
        if read.bytes == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }
}
