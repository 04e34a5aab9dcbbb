use std::fs;

use skiff_store::DiskError;

use super::*;

async fn start_and_stop(dir: &Path, adjust: fn(&mut Settings)) -> Result<(), String> {
    let loopback = [127, 0, 0, 1];
    let api = skiff_apiserver::Config::new(dir, (loopback, 7443).into(), loopback.into());
    let mut settings = Settings::new(api, "one".into());
    adjust(&mut settings);
    open(&settings).await.map_err(|error| format!("{error:#}"))?.store.close().await.unwrap();
    Ok(())
}

async fn assert_start_is_refused(dir: &Path, adjust: fn(&mut Settings), words: &str) {
    let message = start_and_stop(dir, adjust).await.unwrap_err();
    assert!(message.contains(words) && !message.contains('\n'), "{words}: {message}");
}

#[tokio::test]
async fn a_missing_store_or_key_is_not_replaced_by_a_new_one() {
    let data = tempfile::tempdir().unwrap();
    let dir = data.path();
    start_and_stop(dir, |_| {}).await.expect("a new master");
    for (name, advice) in [("store", "restore BACKUP --replace"), ("pki", "--recovery-key KEY")] {
        fs::rename(dir.join(name), dir.join("elsewhere")).unwrap();
        fs::create_dir(dir.join(name)).unwrap();
        assert_start_is_refused(dir, |_| {}, advice).await;
        fs::rename(dir.join("elsewhere"), dir.join(name)).expect("the directory is still empty");
    }
    start_and_stop(dir, |_| {}).await.expect("both are back");
    ["store", "store.json"].iter().for_each(|name| disk::remove_durably(&dir.join(name)).unwrap());
    start_and_stop(dir, |_| {}).await.expect("an empty cluster is wanted");
}

#[tokio::test]
async fn an_earlier_state_of_the_store_is_refused_unless_it_is_forced() {
    let data = tempfile::tempdir().unwrap();
    let dir = data.path();
    start_and_stop(dir, |_| {}).await.expect("a new master");
    Record { revision: 500, ..Record::default() }.save(dir).unwrap();
    assert_start_is_refused(dir, |_| {}, "had reached 500").await;
    start_and_stop(dir, |settings| settings.forces = true).await.expect("revisions jump ahead");
    start_and_stop(dir, |_| {}).await.expect("and stay there");
}

#[tokio::test]
async fn a_record_that_cannot_be_written_does_not_end_the_start() {
    let data = tempfile::tempdir().unwrap();
    let dir = data.path();
    start_and_stop(dir, |_| {}).await.unwrap();
    fs::write(dir.join("store.json"), "{}").unwrap();
    // A directory with the name of the temporary file makes the write of the record fail.
    fs::create_dir(dir.join(format!("store.json.{}.new", std::process::id()))).unwrap();
    start_and_stop(dir, |_| {}).await.unwrap();
    assert_eq!(fs::read(dir.join("store.json")).unwrap(), b"{}");
}

#[tokio::test]
async fn flags_that_do_not_fit_are_named() {
    let data = tempfile::tempdir().unwrap();
    let dir = data.path();
    let join = |settings: &mut Settings| settings.join = Some("https://127.0.0.1:1".into());
    let etcd = |settings: &mut Settings| settings.etcd = Some((vec!["127.0.0.1:1".into()], None));
    assert_start_is_refused(dir, join, "skiff token create --master").await;
    fs::create_dir_all(dir.join("pods").join("a".repeat(32))).unwrap();
    assert_start_is_refused(dir, |settings| settings.runs_node = true, "has pods of a cluster")
        .await;
    assert_start_is_refused(dir, etcd, "cannot use etcd at 127.0.0.1:1").await;
    start_and_stop(dir, |_| {}).await.unwrap();
    assert_start_is_refused(dir, join, "a cluster of its own").await;
    assert_start_is_refused(dir, etcd, "leave --store out").await;
}

#[test]
fn only_a_full_disk_gets_the_advice_to_make_room() {
    for is_full in [true, false] {
        let disk_error = DiskError { description: "cannot write the log".into(), is_full };
        let error =
            add_repair_advice(StoreError::Disk(disk_error).into(), Path::new("/nonexistent"));
        assert_eq!(error.to_string().contains("Make room"), is_full, "{error}");
    }
}
