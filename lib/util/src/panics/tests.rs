//! Tests how panics are caught. Each test uses a different kind of work, because all tests in the
//! process share the panic counters.

use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::time::Duration;

use super::*;

#[tokio::test]
async fn a_panic_that_is_passed_on_counts_once() {
    let owner = guard(Work::Pod, String::new, async {
        let job = tokio::spawn(subtask(Work::Pod, String::new, async { panic!("bug") }));
        std::panic::resume_unwind(job.await.unwrap_err().into_panic())
    });
    assert!(owner.await.is_err());
    let page = crate::metrics::page([metric()]);
    assert!(page.contains("skiff_panics_total{work=\"pod\"} 1\n"), "{page}");
}

#[tokio::test(start_paused = true)]
async fn pauses_grow_to_a_limit() {
    let test_start = tokio::time::Instant::now();
    let mut starts = Vec::new();
    let start = || {
        starts.push(test_start.elapsed().as_secs());
        let is_fixed = starts.len() == 10;
        async move { assert!(is_fixed) }
    };
    keep_running("widgets", start).await;
    assert_eq!(starts, [0, 0, 1, 3, 7, 15, 31, 63, 123, 183]);
}

#[tokio::test(start_paused = true)]
async fn old_panics_are_forgotten() {
    let mut backoff = Backoff::default();
    let first = backoff.failed();
    tokio::time::advance(Duration::from_secs(600)).await;
    assert_eq!(backoff.failed(), first);
}

#[test]
fn only_a_guard_prevents_the_abort() {
    const SIGABRT: i32 = 6;
    if let Ok(place) = std::env::var("PANIC_IN") {
        install();
        let bug = || assert!(place.is_empty());
        let _ = catch(Work::Request, String::new, || match place.as_str() {
            "fatal" => fatal(bug),
            "thread" => std::thread::scope(|scope| drop(scope.spawn(bug).join())),
            _ => bug(),
        });
        assert_ne!(place, "afterwards");
        return;
    }
    for place in ["guard", "fatal", "thread", "afterwards"] {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.arg("only_a_guard_prevents_the_abort").env("PANIC_IN", place);
        let status = child.output().unwrap().status;
        let expected = if place == "guard" { (Some(0), None) } else { (None, Some(SIGABRT)) };
        assert_eq!((status.code(), status.signal()), expected, "{place}");
    }
}
