//! A directory of users and groups: OpenLDAP's server with a few entries, on a free port of this machine.

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::eventually;
use crate::power::skipped;

/// Everybody below `dc=example`: anna is in the group admins, which is in the group staff; bert is in none. Their passwords are their names. `cn=reader` may look at
/// all, who has not logged in at nothing.
const ENTRIES: &str = "\
dn: dc=example
objectClass: organization
objectClass: dcObject
o: example
dc: example

dn: cn=reader,dc=example
objectClass: person
cn: reader
sn: reader
userPassword: reader

dn: ou=people,dc=example
objectClass: organizationalUnit
ou: people

dn: cn=Anna Arendt,ou=people,dc=example
objectClass: inetOrgPerson
cn: Anna Arendt
sn: Arendt
uid: anna
description: can-declare-queues
userPassword: anna

dn: cn=Bert Berg,ou=people,dc=example
objectClass: inetOrgPerson
cn: Bert Berg
sn: Berg
uid: bert
userPassword: bert

dn: ou=groups,dc=example
objectClass: organizationalUnit
ou: groups

dn: cn=admins,ou=groups,dc=example
objectClass: groupOfNames
cn: admins
member: cn=Anna Arendt,ou=people,dc=example

dn: cn=staff,ou=groups,dc=example
objectClass: groupOfNames
cn: staff
member: cn=admins,ou=groups,dc=example
";

/// The server, until it is dropped.
pub struct Directory {
    /// Its port.
    pub port: u16,
    process: Child,
    _files: tempfile::TempDir,
}

impl Directory {
    /// `None`: there is no server to start, which is said.
    #[track_caller]
    pub fn start() -> Option<Directory> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let places = std::env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
        let Some(slapd) = places.map(|place| place.join("slapd")).find(|slapd| slapd.is_file()) else {
            skipped("no slapd (package slapd)");
            return None;
        };
        let files = tempfile::tempdir().expect("a temporary directory");
        let port = crate::cluster::free_address().port();
        let config = config(&slapd, files.path());
        fs::write(files.path().join("entries.ldif"), ENTRIES).expect("written");
        let load = Command::new(&slapd)
            .args(["-T", "add", "-f"])
            .arg(&config)
            .arg("-l")
            .arg(files.path().join("entries.ldif"))
            .output();
        let load = load.expect("slapd can be started");
        assert!(load.status.success(), "{}", String::from_utf8_lossy(&load.stderr));
        let mut server = Command::new(&slapd);
        server.args(["-d", "0", "-h", &format!("ldap://127.0.0.1:{port}/"), "-f"]).arg(&config);
        let process = server.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("slapd can be started");
        eventually("the directory is there", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        Some(Directory { port, process, _files: files })
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn config(slapd: &Path, files: &Path) -> PathBuf {
    // Beside `usr/sbin/slapd`, wherever that is.
    let schema = slapd.ancestors().nth(3).expect("a folder").join("etc/ldap/schema");
    let data = files.join("data");
    fs::create_dir(&data).expect("made");
    let mut text = String::new();
    for name in ["core", "cosine", "inetorgperson"] {
        text += &format!("include {}/{name}.schema\n", schema.display());
    }
    text += "access to attrs=userPassword by anonymous auth by * none\naccess to * by users read by * none\n";
    text += &format!("database ldif\nsuffix dc=example\nrootdn cn=root,dc=example\ndirectory {}\n", data.display());
    let config = files.join("slapd.conf");
    fs::write(&config, text).expect("written");
    config
}
