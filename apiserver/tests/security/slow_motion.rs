//! Tests what the stream of slow motion shows to a user who may not steer the lab.

use serde_json::{Value, json};
use skiff_apiserver::user::UserInfo;
use skiff_diagnosis::slow::{Progress, Step};
use skiff_store::Store;

use crate::common::{Events, Server, start_on};

const STREAM: &str = "/skiff/slow?watch=true";
const ACTION: &str = "starts a container of Pod teacher/exam";

async fn watch_as_student(server: &Server) -> Events {
    server.watch_by(UserInfo::new("student", ["system:authenticated"]), STREAM).await
}

/// Returns a line that has the `paused` parts and nothing else.
fn line_for_student(paused: &[&str]) -> Option<Value> {
    let paused = paused.iter().map(|part| (*part).to_owned()).collect();
    let progress = Progress { paused, ..Progress::default() };
    Some(json!({"steerable": false, "progress": progress}))
}

#[tokio::test]
async fn a_student_sees_the_pause_but_not_the_actions() {
    let server = start_on(Store::memory().await.unwrap(), |config| config).await;
    server.server.allow_slow_motion(|| None);
    let mut student = watch_as_student(&server).await;
    assert_eq!(student.next().await, line_for_student(&[]));
    server.post("/skiff/slow/pause", json!(["agents"])).await.expect(200);
    assert_eq!(student.next().await, line_for_student(&["agents"]));

    // The request `turn` stays open for as long as its action waits.
    let step = Step { action: ACTION.to_owned(), ..Step::default() };
    let waiting = server.post("/skiff/slow/turn", json!(step));
    let observing = async {
        let mut teacher = server.watch(STREAM).await;
        while teacher.next().await.unwrap()["progress"]["next"][0]["action"] != ACTION {}

        let mut latecomer = watch_as_student(&server).await;
        assert_eq!(latecomer.next().await, line_for_student(&["agents"]));
        // The waiting action has caused no line, so the next line reports the end of the pause.
        server.post("/skiff/slow/resume", json!([])).await.expect(200);
        assert_eq!(student.next().await, line_for_student(&[]));
    };
    tokio::select! {
        answer = waiting => panic!("the action has not waited: {}", answer.body),
        () = observing => {}
    }
}
