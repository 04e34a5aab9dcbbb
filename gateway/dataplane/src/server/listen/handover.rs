//! Hands listening sockets over to the next gateway of the same cluster on this node.
//!
//! For each socket with a fixed port, the gateway opens an abstract Unix socket whose name is
//! derived from the address. If a new gateway finds the port in use, it connects to this Unix
//! socket and receives the file descriptors of both sockets. The two gateways then accept
//! connections from the same queue. So the old gateway can stop, and no connection is refused.
//! While both gateways run, rate limits can admit extra requests.
//!
//! Left out: `SO_REUSEPORT`. It would share the port with any process of root that sets this
//! option. Also, closing such a socket resets the connections in its queue.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self as unix, UnixListener};
use std::time::Duration;

use futures::future::{Either, pending};
use nix::sys::socket::{getsockopt, sockopt};
use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use sha2::{Digest, Sha256};
use socket2::{Domain, SockAddr, Socket, Type};

const TIMEOUT: Duration = Duration::from_secs(1);

/// Binds a socket. If the port is in use, receives the socket from the gateway that has the same
/// `secret`.
///
/// Also returns a future, which offers the socket to later gateways until the future is dropped.
pub(super) fn bind_or_take_over_socket(
    secret: Option<&str>,
    (address, is_udp): (SocketAddr, bool),
    bind: impl Fn() -> io::Result<Socket>,
) -> io::Result<(Socket, impl Future<Output = ()> + 'static)> {
    let Some(secret) = secret.filter(|_| address.port() != 0) else {
        return Ok((bind()?, Either::Left(pending())));
    };
    let digest = Sha256::digest(format!("{secret} {address} {is_udp}"));
    let name = format!("skiff-gateway/{}", hex::encode(&digest[..16]));
    let (socket, listener) = match bind() {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            match receive_socket_from_old_gateway(&name) {
                Ok((socket, listener)) => (socket, Ok(listener)),
                // The gateway process that was using the port sent no socket. It may have stopped
                // just now and freed the port, so try to bind again.
                Err(_) => (bind()?, listen_on_abstract_socket(&name)),
            }
        }
        bound => (bound?, listen_on_abstract_socket(&name)),
    };
    let copy = socket.try_clone()?;
    let offering = async move {
        if let Err(error) = async { offer_socket_to_new_gateways(&copy, listener?).await }.await {
            tracing::warn!(
                %address,
                %error,
                "cannot offer this port to the next gateway, so that gateway cannot take the \
                 port over while this process runs"
            );
        }
        pending().await
    };
    Ok((socket, Either::Right(offering)))
}

fn listen_on_abstract_socket(name: &str) -> io::Result<UnixListener> {
    UnixListener::bind_addr(&unix::SocketAddr::from_abstract_name(name)?)
}

async fn offer_socket_to_new_gateways(socket: &Socket, listener: UnixListener) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = tokio::net::UnixListener::from_std(listener)?;
    loop {
        let (stream, _) = listener.accept().await?;
        if !is_peer_same_user(&stream) {
            continue;
        }
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let descriptors = [socket.as_fd(), listener.as_fd()];
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
        // Send both sockets to the new gateway process, and ignore errors. That process may have
        // stopped waiting for the sockets, and will then ask again.
        let _ = sendmsg(&stream, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL);
    }
}

fn receive_socket_from_old_gateway(name: &str) -> io::Result<(Socket, UnixListener)> {
    let stream = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.connect(&SockAddr::unix(format!("\0{name}"))?)?;
    if !is_peer_same_user(&stream) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    // If a signal (even SIGCONT) interrupts a read that has a timeout, the kernel does not restart
    // the read. So retry it here.
    retry_on_intr(|| {
        recvmsg(&stream, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)
    })?;
    let received: Vec<OwnedFd> = match control.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(received)) => received.collect(),
        _ => Vec::new(),
    };
    let [socket, listener]: [_; 2] = received.try_into().map_err(|_| io::ErrorKind::InvalidData)?;
    Ok((socket.into(), listener.into()))
}

/// Returns whether the process at the other end of `stream` runs as the same user. This check is
/// needed because any user on the machine can see, bind and connect to an abstract socket.
fn is_peer_same_user(stream: &impl AsFd) -> bool {
    // Use nix here, because rustix's function fails if the peer is in another PID namespace.
    let peer = getsockopt(stream, sockopt::PeerCredentials);
    peer.is_ok_and(|peer| peer.uid() == nix::unistd::geteuid().as_raw())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use nix::sys::signal::{SIGWINCH, kill};
    use tokio::signal::unix::{SignalKind, signal};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_socket_passes_with_its_queue_through_gateways_of_one_cluster() {
        let first = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = first.local_addr().unwrap();
        let open = |secret| {
            bind_or_take_over_socket(secret, (address, false), || {
                Ok(TcpListener::bind(address)?.into())
            })
        };
        let (mut socket, offering) =
            bind_or_take_over_socket(Some("ours"), (address, false), || {
                Ok(first.try_clone()?.into())
            })
            .unwrap();
        drop(first);
        // Send signals that interrupt this thread while it waits to receive the first offered
        // socket.
        let _handler = signal(SignalKind::window_change()).unwrap();
        let taker = nix::unistd::gettid();
        let mut offering = tokio::spawn(async move {
            for _ in 0..10 {
                tokio::time::sleep(Duration::from_millis(5)).await;
                kill(taker, SIGWINCH).unwrap();
            }
            offering.await;
        });
        for other in [None, Some("theirs")] {
            assert_eq!(open(other).err().map(|error| error.kind()), Some(io::ErrorKind::AddrInUse));
        }
        for _ in 0..2 {
            let client = TcpStream::connect(address).unwrap();
            let (next, next_offering) = open(Some("ours")).unwrap();
            offering.abort();
            offering.await.unwrap_err();
            (socket, offering) = (next, tokio::spawn(next_offering));
            assert_eq!(socket.accept().unwrap().1.as_socket(), client.local_addr().ok());
        }
        drop(socket);
    }
}
