//! Why a node cannot start, with what to do about it: a port that somebody has, a directory of somebody else.

use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::{Context as _, anyhow};
use broker::{Broker, DataLoss, StartError};
use rustix::fs::{Access, access};
use rustix::io::Errno;

use crate::config::ListenAddress;
use crate::supervisor::Claim;

/// Makes the data directory and the folder of the log, if they are not there yet: the former for this user alone.
///
/// # Errors
/// They cannot be made, or belong to somebody else.
pub(crate) fn prepare(data_dir: &Path, log_file: Option<&Path>) -> anyhow::Result<()> {
    let is_new = !data_dir.exists();
    prepare_directory(data_dir, "the data directory", "--data-dir")?;
    if is_new {
        // Messages and hashes of passwords are in it. A file system without modes keeps its own.
        let _ = std::fs::set_permissions(data_dir, std::fs::Permissions::from_mode(0o700));
    }
    match log_file.and_then(Path::parent) {
        Some(folder) => prepare_directory(folder, "the log directory", "log.file"),
        None => Ok(()),
    }
}

fn prepare_directory(directory: &Path, what: &str, key: &str) -> anyhow::Result<()> {
    let shown = directory.display();
    std::fs::create_dir_all(directory).map_err(|error| {
        anyhow!(
            "cannot create {what} {shown}: {error}. Create it and make the node's user its owner, or choose another \
             with {key}"
        )
    })?;
    match access(directory, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK) {
        Ok(()) => return Ok(()),
        Err(Errno::ROFS) => {
            anyhow::bail!("{what} {shown} is on a read-only file system; choose another with {key}")
        }
        Err(_) => {}
    }
    let own = rustix::process::geteuid().as_raw();
    let found = std::fs::metadata(directory).with_context(|| format!("cannot read {what} {shown}"))?;
    let (owner, mode) = (found.uid(), found.permissions().mode() & 0o777);
    Err(anyhow!(
        "{what} {shown} belongs to user {owner} (mode {mode:o}) and is not writable by user {own}, who runs this \
         node. Change its owner (chown -R {own} {shown}), run the node as user {owner}, or choose another with {key}"
    ))
}

/// An error with its causes, but for those that it has quoted already.
pub(crate) fn in_one_line(error: &anyhow::Error) -> String {
    let causes = error.chain().skip(1).map(ToString::to_string);
    causes.fold(error.to_string(), |line, cause| if line.ends_with(&cause) { line } else { format!("{line}: {cause}") })
}

/// Why the broker does not start, with the process that has its port for other nodes, if that is why.
pub(crate) fn of_broker(error: StartError) -> anyhow::Error {
    match error {
        StartError::Listen { address, source } => cannot_listen_for(
            "inter-node connections",
            "cluster.listen or --cluster-listen",
            ListenAddress::Ip(address),
            &source,
        ),
        StartError::Provisional(cluster) => Claim(*cluster).into(),
        error @ StartError::Storage(_) if error.data_loss().is_some() => anyhow::Error::new(error)
            .context("restore a backup, or start once with --accept-damage to discard the lost data"),
        error if error.lacks_disk_space() => anyhow::Error::new(error)
            .context("free or add disk space; a new node needs twice message_log.file_size, which you can lower"),
        other => other.into(),
    }
}

/// Waits until the broker cannot continue, and returns the reason.
pub(crate) async fn failure(broker: &Broker) -> anyhow::Error {
    let reason = broker.node().has_failed().await;
    match broker.node().shards().integrity().data_loss() {
        Some(loss) => anyhow::Error::new(loss.clone()).context(reason),
        None => anyhow!(reason),
    }
}

/// The corrupt or missing data that has caused an error.
pub(crate) fn data_loss(error: &anyhow::Error) -> Option<DataLoss> {
    error.downcast_ref::<DataLoss>().cloned().or_else(|| error.downcast_ref::<StartError>()?.data_loss())
}

/// Why an address for AMQP cannot be listened on. `key` chooses it.
pub(crate) fn cannot_listen(key: &str, address: ListenAddress, error: &io::Error) -> anyhow::Error {
    anyhow!("cannot listen on {address}: {}, or choose another address with {key}", cause_and_cure(address, error))
}

/// The same of an address with another purpose.
pub(crate) fn cannot_listen_for(purpose: &str, key: &str, address: ListenAddress, error: &io::Error) -> anyhow::Error {
    anyhow!(
        "cannot listen on {address} for {purpose}: {}, or choose another address with {key}",
        cause_and_cure(address, error)
    )
}

fn cause_and_cure(address: ListenAddress, error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::AddrInUse => match platform::listening_process(address.port()) {
            Some((pid, name)) => format!("the port is in use by {name}, process {pid}. Stop that process"),
            None => "the port is in use by another process. Stop that process (`ss -ltnp` shows it)".to_owned(),
        },
        ErrorKind::PermissionDenied => "ports below 1024 require root privileges. Run the node as root".to_owned(),
        ErrorKind::AddrNotAvailable => {
            "this host does not have that address. Check its addresses with `ip address`".to_owned()
        }
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_in_use_is_told_with_its_holder_and_the_next_step() {
        let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = ListenAddress::Ip(taken.local_addr().expect("bound"));
        let error = crate::listeners::bind(address).expect_err("in use");
        let text = format!("{:#}", cannot_listen("listeners.tcp.default", address, &error));
        assert!(text.contains(&format!("process {}", std::process::id())), "{text}");
        assert!(text.contains("choose another address with listeners.tcp.default"), "{text}");
    }

    #[test]
    fn a_cause_is_told_once() {
        let error = anyhow!("no space").context("cannot write x: no space").context("no start");
        assert_eq!(in_one_line(&error), "no start: cannot write x: no space");
    }

    #[test]
    fn a_new_data_directory_is_private_and_one_that_is_there_stays_as_it_is() {
        let directory = tempfile::tempdir().expect("a directory");
        let data = directory.path().join("data");
        let mode = || prepare(&data, None).map(|()| std::fs::metadata(&data).expect("there").mode() & 0o777).ok();
        assert_eq!(mode(), Some(0o700));
        std::fs::set_permissions(&data, std::fs::Permissions::from_mode(0o750)).expect("its own");
        assert_eq!(mode(), Some(0o750));
    }

    #[test]
    fn folders_that_are_not_there_are_made_and_a_file_in_their_place_is_told() {
        let directory = tempfile::tempdir().expect("a directory");
        let (data, log) = (directory.path().join("a/b"), directory.path().join("c/d/x.log"));
        prepare(&data, Some(&log)).expect("made");
        assert!(data.is_dir() && log.parent().is_some_and(Path::is_dir));
        std::fs::write(directory.path().join("file"), "").expect("written");
        let error = prepare(&directory.path().join("file/data"), None).expect_err("a file");
        assert!(format!("{error:#}").contains("choose another with --data-dir"), "{error:#}");
    }
}
