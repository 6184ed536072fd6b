//! Reads and parses request bodies within limits on size, time and memory.
//!
//! A small body never waits for another request. A larger one is accepted only from an authenticated user, and reserves its size in the
//! budget of that user and of the node. A user whose uploads stall therefore delays only its own large requests.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use axum::body::{Body, HttpBody as _};
use axum::http::StatusCode;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::HttpLimits;
use crate::failure::Failure;

/// Largest body of a request without authentication, and largest body that needs no reservation. It fits a login form or two OAuth 2 tokens.
const SMALL_BODY_BYTES: usize = 64 * 1024;
/// Large bodies of one user that are in memory at a time: three of the default maximum size. A larger body takes the whole budget.
const USER_BUDGET_BYTES: usize = 32 << 20;
/// Large bodies of all users that are in memory at a time.
const NODE_BUDGET_BYTES: usize = 256 << 20;

/// Memory that the structure of a parsed JSON body may take. This is about 200,000 values or 25,000 objects.
pub(crate) const MAX_JSON_STRUCTURE_BYTES: usize = 20 << 20;
/// Estimated memory of a parsed object: the first node of its map.
const OBJECT_BYTES: usize = 640;
/// Estimated memory of a parsed value, with its key and the spare capacity of its container.
const VALUE_BYTES: usize = 96;

/// The memory budgets for large request bodies.
#[derive(Debug)]
pub(crate) struct Budgets {
    node: Arc<Semaphore>,
    /// Only users with a large request in progress have a live entry.
    users: Mutex<HashMap<String, Weak<Semaphore>>>,
}

/// The share of the budgets that a body holds until it is dropped.
#[derive(Debug, Default)]
pub(crate) struct Reservation(Vec<OwnedSemaphorePermit>);

impl Budgets {
    pub(crate) fn new() -> Self {
        Self { node: Arc::new(Semaphore::new(NODE_BUDGET_BYTES)), users: Mutex::default() }
    }

    /// Reads a body of at most `max` bytes. `user` is `None` for a request without authentication.
    ///
    /// # Errors
    /// The body is too large, malformed or late.
    pub(crate) async fn read(
        &self,
        mut body: Body,
        user: Option<&str>,
        max: usize,
        limits: HttpLimits,
    ) -> Result<(Bytes, Reservation), Failure> {
        let too_large = || Failure::bad_request("Exceeded HTTP request body size limit");
        let late = |_| Failure::silent(StatusCode::REQUEST_TIMEOUT);
        let max = if user.is_some() { max } else { max.min(SMALL_BODY_BYTES) };
        let announced = body.size_hint().exact().map_or(Ok(max), usize::try_from);
        let announced = announced.ok().filter(|bytes| *bytes <= max).ok_or_else(too_large)?;
        let receive = async {
            let (mut whole, mut reservation) = (BytesMut::new(), Reservation::default());
            while let Some(frame) = timeout(limits.body_pause(), body.frame()).await.map_err(late)? {
                let frame = frame.map_err(|_| Failure::silent(StatusCode::BAD_REQUEST))?;
                let Some(data) = frame.data_ref() else { continue };
                let length = whole.len() + data.len();
                if length > announced {
                    return Err(too_large());
                }
                // An announced size alone reserves nothing.
                if let Some(user) = user.filter(|_| length > SMALL_BODY_BYTES && reservation.0.is_empty()) {
                    reservation = self.reserve(user, announced).await;
                }
                whole.extend_from_slice(data);
            }
            Ok((whole.freeze(), reservation))
        };
        timeout(limits.request_duration(), receive).await.map_err(late)?
    }

    async fn reserve(&self, user: &str, bytes: usize) -> Reservation {
        let mut permits = Vec::new();
        for (budget, size) in [(self.of_user(user), USER_BUDGET_BYTES), (Arc::clone(&self.node), NODE_BUDGET_BYTES)] {
            let share = u32::try_from(bytes.min(size)).expect("the budgets are smaller than 4 GiB");
            permits.extend(budget.acquire_many_owned(share).await);
        }
        Reservation(permits)
    }

    fn of_user(&self, user: &str) -> Arc<Semaphore> {
        let mut users = self.users.lock();
        users.retain(|_, budget| budget.strong_count() > 0);
        users.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
            let budget = Arc::new(Semaphore::new(USER_BUDGET_BYTES));
            users.insert(user.to_owned(), Arc::downgrade(&budget));
            budget
        })
    }
}

/// Refuses JSON whose objects and values would take more than `max_bytes` of memory. Without this check, a text of many tiny objects
/// takes a hundred times its size when it is parsed.
///
/// # Errors
/// 400.
pub(crate) fn check_json_structure(json: &[u8], max_bytes: usize) -> Result<(), Failure> {
    let (mut bytes, mut is_in_string, mut is_escaped) = (0, false, false);
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' if is_in_string => is_escaped = true,
            b'"' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            b'{' => bytes += OBJECT_BYTES + VALUE_BYTES,
            // The smallest array has room for four values.
            b'[' => bytes += 2 * VALUE_BYTES,
            b',' => bytes += VALUE_BYTES,
            _ => {}
        }
        if bytes > max_bytes {
            return Err(Failure::bad_request("the request body has too many JSON values"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_structure_counts_against_the_json_limit() {
        let text = format!(r#"{{"payload": "\"{}"}}"#, "{[,".repeat(1000));
        assert!(check_json_structure(text.as_bytes(), 1000).is_ok());
        assert!(check_json_structure(br#"["\\", {}, {}]"#, 1000).is_err());
    }

    #[tokio::test]
    async fn a_user_that_exhausts_its_budget_delays_only_its_own_large_bodies() {
        let budgets = Budgets::new();
        let held = budgets.reserve("slow", USER_BUDGET_BYTES).await;
        let read =
            |user, bytes| budgets.read(Body::from(vec![0; bytes]), Some(user), usize::MAX, HttpLimits::default());
        assert!(read("slow", SMALL_BODY_BYTES).await.is_ok());
        assert!(read("other", SMALL_BODY_BYTES + 1).await.is_ok());
        let mut waiting = std::pin::pin!(read("slow", SMALL_BODY_BYTES + 1));
        assert!(timeout(Duration::ZERO, &mut waiting).await.is_err());
        drop(held);
        assert!(waiting.await.is_ok());
    }
}
