//! Backups of a virtual host with a storage limit and with rescheduled messages.

use amq_protocol::types::FieldTable;
use serde_json::json;
use warrenmq_tests::delayed::{HOUR, act, schedule, waiting};
use warrenmq_tests::http::WITH_API;
use warrenmq_tests::{Http, Node, eventually};

use crate::safeguards::{back_up, start};
use crate::{assert_holds, backup, fails, restore, succeeds};

#[test]
fn a_restore_keeps_new_due_times_and_is_not_stopped_by_the_storage_limit() {
    let (source, target) = (Node::start_with(WITH_API), Node::start_with(WITH_API));
    schedule(&source, [("deleted", HOUR), ("postponed", HOUR)]);
    source.ctl_ok(&["set_vhost_limits", r#"{"max-storage-bytes": 1}"#]);
    let http = Http::of(&source);
    act(&http, &json!({"action": "delete", "filter": {"message_id": "deleted"}}));
    act(&http, &json!({"action": "reschedule", "filter": {}, "delay": 100 * HOUR}));
    let (expected, path) = (waiting(&http, ""), source.directory().join("backup"));
    succeeds(backup(&source, &path, &[]));
    succeeds(restore(&target, &path, &[]));

    let http = Http::of(&target);
    assert_eq!(waiting(&http, ""), expected);
    eventually("the limit applies", || http.get("/api/vhosts/%2F")["storage_limit_reached"] == true);
    assert_eq!(act(&http, &json!({"action": "delete", "filter": {}}))["done"], 1);
    eventually("the block ends", || http.get("/api/vhosts/%2F")["storage_limit_reached"] == false);
}

#[test]
fn a_restore_that_would_reach_an_existing_storage_limit_is_refused() {
    let node = start(FieldTable::default());
    node.ctl_ok(&["set_vhost_limits", r#"{"max-storage-bytes": 5000}"#]);
    let path = back_up(&node);
    // The node needs a response from every shard to know the usage.
    eventually("the dry run fails", || {
        !restore(&node, &path, &["--if-exists", "append", "--dry-run"]).status.success()
    });
    assert!(fails(restore(&node, &path, &["--if-exists", "append"])).contains("max-storage-bytes"));
    succeeds(restore(&node, &path, &["--if-exists", "replace"]));
    assert_holds(&node, "q", 0..3, 1000);
}
