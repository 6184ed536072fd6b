//! The list of all connections, kept for a moment: a client that scrolls through thousands of them asks for one page after the other, and each connection has to be asked what is
//! open on it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use admin::Admin;
use serde_json::Value;
use tokio::sync::Mutex;

/// It is kept for so many times as long as it took to make: the share of a core that listings take has a limit. RabbitMQ does it so, too.
const TIMES: u32 = 5;
/// Older than this it is never.
const MOST: Duration = Duration::from_secs(3);
/// One that was made so quickly is not kept: with a few connections everybody sees what is there now.
const QUICK: Duration = Duration::from_millis(20);

/// A row for each connection, and until when they count.
type Rows = (Arc<Vec<Value>>, Instant);

/// The list.
#[derive(Debug, Default)]
pub(crate) struct Kept(Arc<Mutex<Option<Rows>>>);

impl Kept {
    /// The connections of all nodes. A request that comes while they are asked waits for the same answer.
    pub(crate) async fn of(&self, admin: &mut Admin) -> Arc<Vec<Value>> {
        let mut kept = self.0.lock().await;
        if let Some((rows, until)) = &*kept
            && Instant::now() < *until
        {
            return Arc::clone(rows);
        }
        let began = Instant::now();
        let rows: Arc<Vec<Value>> = Arc::new(admin.connections().await.into_iter().map(Value::Object).collect());
        let took = began.elapsed();
        if took > QUICK {
            let lifetime = (took * TIMES).min(MOST);
            *kept = Some((Arc::clone(&rows), Instant::now() + lifetime));
            let kept = Arc::clone(&self.0);
            // Thousands of rows take megabytes, and nobody may ask again.
            tokio::spawn(async move {
                tokio::time::sleep(lifetime).await;
                kept.lock().await.take_if(|(_, until)| *until <= Instant::now());
            });
        }
        rows
    }
}
