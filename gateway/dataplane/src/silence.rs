//! Detects that the machine at the other end of a TCP connection no longer responds.
//!
//! TCP keep-alive probes detect this on an idle connection. But the kernel sends no such probes
//! while data waits for an acknowledgement, and it retransmits that data for 15 minutes.
//! `TCP_USER_TIMEOUT` would shorten this time, but it also disconnects a healthy peer that merely
//! does not read. So each write ensures that a timer runs. When the timer expires, this module asks
//! the kernel whether the peer still responds.

use std::io;
use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use nix::libc;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::GetStruct;
use socket2::TcpKeepalive;
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

/// How long the other end of a TCP connection may stay silent. If a packet is sent after this time
/// and also gets no response, the peer counts as lost.
///
/// A connection should survive a network outage of 30 s. But an idle peer may already have been
/// silent for `FIRST_PROBE_DELAY` when the outage begins. So the limit is the sum of both times.
const SILENCE_LIMIT: Duration = Duration::from_secs(30 + FIRST_PROBE_DELAY.as_secs());
/// How long a TCP peer with a full receive buffer may stay silent before it counts as lost.
///
/// The kernel sends no data to such a peer. Instead, it sends *window probes*, which ask whether
/// the peer has room again. The kernel does not report when it sent them, and it doubles the pause
/// after each probe. This limit is so long that the unanswered probes cover more than 30 s.
const FULL_WINDOW_LIMIT: Duration = Duration::from_secs(120);
/// How long a TCP connection is idle before the kernel sends the first keep-alive probe. After a
/// write, the gateway waits for the same time before it first checks whether the peer still
/// responds.
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Returns TCP keep-alive settings that close an idle connection if its peer does not respond
/// within `SILENCE_LIMIT`.
pub(crate) fn keepalive_settings() -> TcpKeepalive {
    let probes =
        (SILENCE_LIMIT.saturating_sub(FIRST_PROBE_DELAY)).div_duration_f32(PROBE_INTERVAL) as u32;
    TcpKeepalive::new()
        .with_time(FIRST_PROBE_DELAY)
        .with_interval(PROBE_INTERVAL)
        .with_retries(probes + 1)
}

/// A timer that checks whether the peer of one socket still responds. The timer runs only while
/// some written bytes may be unacknowledged.
#[derive(Default)]
pub(crate) struct UnresponsivePeerDetector {
    timer: Option<Pin<Box<Sleep>>>,
    /// The waker of the task that reads from the socket. The reading task waits longer than a
    /// writing task, so the timer must wake the reading task.
    reader_waker: Option<Waker>,
    /// One task may read from the socket while another task writes to it. The field `timer` wakes
    /// only the task that polled it last. This field is true if the writing task polled it last.
    wakes_writer: bool,
}

/// The state of the sending side of a TCP connection, as the kernel reports it.
struct TcpSendState {
    has_queue: bool,
    /// The number of consecutive retransmissions or window probes that the peer has not answered.
    unanswered: u8,
    since_answer: Duration,
    /// The time since data was last sent or retransmitted.
    since_sent: Duration,
}

impl UnresponsivePeerDetector {
    /// Must be called for each write. `is_pending` is true if the write has to wait. Returns an
    /// error if the peer no longer responds.
    pub(crate) fn on_write(
        &mut self,
        cx: &mut Context<'_>,
        stream: &TcpStream,
        is_pending: bool,
    ) -> io::Result<()> {
        if !is_pending && (self.timer.is_none() || self.wakes_writer) {
            self.reader_waker.take().into_iter().for_each(Waker::wake);
        }
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(FIRST_PROBE_DELAY)));
        // Usually the reading task polls the timer that triggers the next check of the peer. But no
        // task reads any more after the peer has closed its sending side. So a write also polls
        // this timer once it has expired.
        self.wakes_writer = is_pending || timer.deadline() <= Instant::now();
        if self.wakes_writer { self.poll_timer(cx, stream) } else { Ok(()) }
    }

    /// Must be called when a read has to wait. Returns an error if the peer no longer responds.
    pub(crate) fn on_read(&mut self, cx: &mut Context<'_>, stream: &TcpStream) -> io::Result<()> {
        self.reader_waker.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
        self.poll_timer(cx, stream)
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>, stream: &TcpStream) -> io::Result<()> {
        while self.timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
            let send_state = TcpSendState::from_stream(stream)?;
            let next_check = plan_next_peer_liveness_check(&send_state)?;
            self.timer = next_check.map(|wait| Box::pin(sleep(wait)));
        }
        Ok(())
    }
}

/// Returns the time until the connection must be checked again, or `None` if the peer has
/// acknowledged all data. Returns an error if the peer counts as lost.
fn plan_next_peer_liveness_check(sender: &TcpSendState) -> io::Result<Option<Duration>> {
    // The pause between two retransmissions is long, and the network may have recovered during it.
    // So silence alone is not enough. The peer is lost only if it also ignores a packet that was
    // sent after `SILENCE_LIMIT` had passed.
    let ignores_late_packet = sender.since_sent >= PROBE_INTERVAL
        && sender.since_answer.saturating_sub(sender.since_sent) >= SILENCE_LIMIT;
    // One unanswered probe proves nothing, because the probe may still be in transit.
    if sender.unanswered >= 2 && (ignores_late_packet || sender.since_answer >= FULL_WINDOW_LIMIT) {
        return Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the machine at the other end of the connection no longer responds",
        ));
    }
    Ok(sender
        .has_queue
        .then(|| SILENCE_LIMIT.saturating_sub(sender.since_answer).max(PROBE_INTERVAL)))
}

/// The socket option `TCP_INFO`, limited to the first 32-bit words of `struct tcp_info` in
/// `linux/tcp.h`.
///
/// The complete struct of libc is longer than the struct of older kernels, and nix panics if the
/// lengths differ.
#[derive(Clone, Copy)]
struct TcpInfo;
nix::getsockopt_impl!(TcpInfo, libc::IPPROTO_TCP, libc::TCP_INFO, [u32; 37], GetStruct<[u32; 37]>);

impl TcpSendState {
    fn from_stream(stream: &TcpStream) -> io::Result<Self> {
        let info = getsockopt(stream, TcpInfo)?;
        let [_state, _congestion_state, retransmits, probes] = info[0].to_ne_bytes();
        let [unacked, last_data_sent, last_data_recv, last_ack_recv, notsent_bytes] =
            [6, 11, 13, 14, 36].map(|word| info[word]);
        Ok(Self {
            has_queue: unacked > 0 || notsent_bytes > 0,
            unanswered: retransmits.max(probes),
            since_answer: Duration::from_millis(last_ack_recv.min(last_data_recv).into()),
            since_sent: Duration::from_millis(last_data_sent.into()),
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn only_a_peer_that_answers_nothing_is_lost() {
        for (name, has_queue, unanswered, seconds, expected) in [
            ("acknowledged", false, 0, [5, 5], Some(None)),
            ("brief partition", true, 5, [12, 5], Some(Some(28))),
            ("quiet, then an outage of 30 s", true, 7, [60, 24], Some(Some(2))),
            ("the deciding packet is on its way", true, 8, [52, 0], Some(Some(2))),
            ("without power", true, 8, [54, 2], None),
            ("does not read", true, 1, [130, 300], Some(Some(2))),
            ("does not read, brief partition", true, 2, [80, 300], Some(Some(2))),
            ("does not read, without power", true, 2, [240, 300], None),
        ] {
            let [since_answer, since_sent] = seconds.map(Duration::from_secs);
            let next = plan_next_peer_liveness_check(&TcpSendState {
                has_queue,
                unanswered,
                since_answer,
                since_sent,
            });
            assert_eq!(
                next.ok().map(|wait| wait.map(|duration| duration.as_secs())),
                expected,
                "{name}"
            );
        }
    }

    #[tokio::test]
    async fn the_kernel_tells_a_full_window_from_silence() {
        // Newer kernels allow only root to attach a packet filter to a TCP socket.
        if skiff_test_needs::skipped(skiff_test_needs::ROOT) {
            return;
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connect = async || {
            let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            near.writable().await.unwrap();
            (near, listener.accept().await.unwrap().0)
        };
        let (to_slow, _slow) = connect().await;
        let (to_silent, silent) = connect().await;
        assert!(!TcpSendState::from_stream(&to_slow).unwrap().has_queue);
        while to_slow.try_write(&[0; 1 << 16]).is_ok() {}
        let drop_all = socket2::SockFilter::new(libc::BPF_RET as u16, 0, 0, 0);
        socket2::SockRef::from(&silent).attach_filter(&[drop_all]).unwrap();
        to_silent.try_write(b"x").unwrap();
        let unanswered = async {
            while TcpSendState::from_stream(&to_silent).unwrap().unanswered < 2 {
                sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(skiff_test_needs::scaled(SILENCE_LIMIT), unanswered).await.unwrap();
        let [slow, silent] =
            [&to_slow, &to_silent].map(|stream| TcpSendState::from_stream(stream).unwrap());
        assert!(slow.has_queue && slow.unanswered < 2);
        assert!(silent.since_sent < silent.since_answer);
        assert!(silent.has_queue && silent.since_answer > Duration::from_millis(400));
    }
}
