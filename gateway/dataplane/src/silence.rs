//! Detects a peer whose machine has gone silent.
//!
//! Keep-alives cover an idle connection, but the kernel sends none while data waits for its
//! acknowledgement, and repeats that data for 15 minutes. `TCP_USER_TIMEOUT` would shorten this,
//! but it also cuts off a peer that only does not read. So a write starts a timer, which asks
//! the kernel whether the peer still answers.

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

/// A peer is lost if it ignores a packet that was sent this long after its last answer. An outage
/// may begin just before the first keep-alive, so a connection outlasts one of 30 s.
const SILENCE_LIMIT: Duration = Duration::from_secs(30 + FIRST_PROBE_DELAY.as_secs());
/// The limit for probes of a full window, whose times the kernel does not tell. Their pauses
/// double, so by now the unanswered ones span more than 30 s.
const FULL_WINDOW_LIMIT: Duration = Duration::from_secs(120);
/// The time until the first keep-alive, and until the first look after a write.
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Gives an idle connection the same limit.
pub(crate) fn keepalive_settings() -> TcpKeepalive {
    let probes =
        (SILENCE_LIMIT.saturating_sub(FIRST_PROBE_DELAY)).div_duration_f32(PROBE_INTERVAL) as u32;
    TcpKeepalive::new()
        .with_time(FIRST_PROBE_DELAY)
        .with_interval(PROBE_INTERVAL)
        .with_retries(probes + 1)
}

/// The timer of one socket. It runs only while written bytes may be unacknowledged.
#[derive(Default)]
pub(crate) struct SilenceWatchdog {
    timer: Option<Pin<Box<Sleep>>>,
    /// The reader waits longest, so the timer has to wake it.
    reader_waker: Option<Waker>,
    /// The timer would wake a writer instead.
    wakes_writer: bool,
}

/// The sending side of a connection, as the kernel sees it.
struct TcpSendState {
    has_queue: bool,
    /// Retransmissions or window probes in a row without an answer.
    unanswered: u8,
    since_answer: Duration,
    /// Since data was last sent or repeated.
    since_sent: Duration,
}

impl SilenceWatchdog {
    /// Is called for each write. Fails if the peer is lost.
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
        // After the peer's half-close, no reader looks at the timer.
        self.wakes_writer = is_pending || timer.deadline() <= Instant::now();
        if self.wakes_writer { self.poll_timer(cx, stream) } else { Ok(()) }
    }

    /// Is called when a read has to wait. Fails if the peer is lost.
    pub(crate) fn on_read(&mut self, cx: &mut Context<'_>, stream: &TcpStream) -> io::Result<()> {
        self.reader_waker.get_or_insert_with(|| cx.waker().clone()).clone_from(cx.waker());
        self.poll_timer(cx, stream)
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>, stream: &TcpStream) -> io::Result<()> {
        while self.timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
            let send_state = TcpSendState::from_stream(stream)?;
            let next_check = plan_next_check(&send_state)?;
            self.timer = next_check.map(|wait| Box::pin(sleep(wait)));
        }
        Ok(())
    }
}

/// Returns the time until the next look; `None` if the peer has acknowledged everything.
fn plan_next_check(sender: &TcpSendState) -> io::Result<Option<Duration>> {
    // The network may have returned in the long pause between two retransmissions.
    let ignores_late_packet = sender.since_sent >= PROBE_INTERVAL
        && sender.since_answer.saturating_sub(sender.since_sent) >= SILENCE_LIMIT;
    // A single probe may be on its way.
    if sender.unanswered >= 2 && (ignores_late_packet || sender.since_answer >= FULL_WINDOW_LIMIT) {
        return Err(io::Error::new(io::ErrorKind::TimedOut, "the peer's machine is silent"));
    }
    Ok(sender
        .has_queue
        .then(|| SILENCE_LIMIT.saturating_sub(sender.since_answer).max(PROBE_INTERVAL)))
}

/// The first words of `struct tcp_info` in `linux/tcp.h`. libc's whole struct is longer than
/// that of older kernels, and nix panics if the lengths differ.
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
            let next =
                plan_next_check(&TcpSendState { has_queue, unanswered, since_answer, since_sent });
            assert_eq!(
                next.ok().map(|wait| wait.map(|duration| duration.as_secs())),
                expected,
                "{name}"
            );
        }
    }

    #[tokio::test]
    async fn the_kernel_tells_a_full_window_from_silence() {
        // Newer kernels refuse an ordinary user a filter on a TCP socket.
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
