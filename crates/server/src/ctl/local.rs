//! What is done on this side: passwords from standard input, documents from and to files, hashes, and names of hosts.

use std::io::{BufRead as _, BufReader, IsTerminal as _, Read as _, Write as _};
use std::net::ToSocketAddrs as _;
use std::path::Path;
use std::time::Duration;

use broker::auth::{HashAlgorithm, Password, PasswordHash};
use serde_json::{Value, json};

use super::arguments::CommandLine;
use super::client::{Answer, AskError, Node};
use super::exit;
use super::format::cell;
use super::outcome::{Outcome, print};
use super::output::STARTUP_TIMEOUT;

/// Longest document that is imported: what the node takes.
const MAX_DOCUMENT_BYTES: u64 = broker::admin::MAX_DEFINITIONS_BYTES as u64;
/// Longest password that is read from standard input, in bytes.
const MAX_PASSWORD_BYTES: u64 = 4096;

/// What a command takes from this side. It replaces the arguments.
///
/// # Errors
/// Exit code and text: nothing came, or there is no such file.
pub(super) fn read(command: &str, line: &mut CommandLine) -> Result<(), (Missing, String)> {
    match command {
        "add_user" | "change_password" | "authenticate_user" | "encode" | "decode" | "encrypt_conf_value"
        | "decrypt_conf_value"
            if line.arguments.len() == 1 =>
        {
            // A piped hash can be wrapped, and the input of the encryption commands can have several lines.
            let is_login = matches!(command, "add_user" | "change_password" | "authenticate_user");
            let password = read_secret(line, is_login && !line.has("pre-hashed-password"))
                .map_err(|text| (Missing::Input, text))?;
            if password.is_empty() {
                return Err((Missing::Input, "Password is not provided via argument or stdin".to_owned()));
            }
            line.arguments.push(password);
        }
        "export_definitions" => {
            let directory = Path::new(&line.arguments[0]).parent().filter(|parent| !parent.as_os_str().is_empty());
            if let Some(directory) = directory.filter(|directory| !directory.is_dir()) {
                let text = format!("Bad argument: Directory {} does not exist", directory.display());
                return Err((Missing::File, text));
            }
        }
        "import_definitions" => {
            if let Some(file) = line.arguments.first().filter(|file| *file != "-" && !Path::new(file).is_file()) {
                return Err((Missing::File, format!("Bad argument: File {file} does not exist")));
            }
        }
        "eval" if line.arguments.is_empty() => {
            let expression = text_input::read(std::io::stdin(), MAX_DOCUMENT_BYTES)
                .map_err(|error| (Missing::Input, format!("cannot read the expression from stdin: {error}")))?;
            if expression.trim().is_empty() {
                let text = "Expression to evaluate is not provided via argument or stdin";
                return Err((Missing::Input, text.to_owned()));
            }
            line.arguments.push(expression);
        }
        "eval_file" => {
            let file = &line.arguments[0];
            let read = text_input::read_file(Path::new(file), MAX_DOCUMENT_BYTES);
            let text = read.map_err(|error| (Missing::File, format!("File {file} cannot be read: {error}")))?;
            line.arguments = vec![text];
        }
        _ => {}
    }
    Ok(())
}

/// Reads a secret from standard input, without its line ending. Other white space is part of the secret.
///
/// A terminal gets a prompt and supplies one line. Other input is read to its end unless `is_one_line` is set.
fn read_secret(line: &CommandLine, is_one_line: bool) -> Result<String, String> {
    let is_terminal = std::io::stdin().is_terminal();
    if is_terminal && !is_quiet(line) {
        print("", "Password: ");
    }
    let text = match is_terminal || is_one_line {
        true => read_first_line(),
        false => text_input::read(std::io::stdin(), MAX_PASSWORD_BYTES),
    };
    let text = text.map_err(|error| format!("cannot read the password from stdin: {error}"))?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// Reads the first line of standard input, without waiting for the end of the input. Warns if more lines have arrived.
fn read_first_line() -> std::io::Result<String> {
    let mut input = BufReader::new(std::io::stdin().take(MAX_PASSWORD_BYTES + 1));
    let mut bytes = Vec::new();
    input.read_until(b'\n', &mut bytes)?;
    // After a UTF-16 byte order mark, that byte is only half of a character.
    if matches!(bytes.as_slice(), [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
        input.read_to_end(&mut bytes)?;
    }
    let text = text_input::read(bytes.as_slice(), MAX_PASSWORD_BYTES)?;
    let (first, rest) = text.split_once('\n').unwrap_or((&text, ""));
    if !rest.trim().is_empty() || !input.buffer().trim_ascii().is_empty() {
        print("", "Warning: only the first line of standard input is used as the password\n");
    }
    Ok(first.to_owned())
}

fn is_quiet(line: &CommandLine) -> bool {
    line.has("quiet") || line.has("silent")
}

/// What is missing on this side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Missing {
    /// Nothing came on standard input.
    Input,
    /// A file or directory that was named.
    File,
}

pub(super) fn export(line: &CommandLine, value: &Value) -> Outcome {
    match line.arguments[0].as_str() {
        "-" => Outcome::done(format!("{value}\n")),
        // Users and their hashes are in it.
        file => match write_private(Path::new(file), &value.to_string()) {
            Ok(()) => Outcome::done(""),
            Err(error) => Outcome::error(exit::UNAVAILABLE, &format!("cannot write {file}: {error}")),
        },
    }
}

/// Moves a command's output to the file of `--printer file --file FILE`. A failed command leaves the file unchanged.
pub(super) fn print_to_file(file: &Path, outcome: Outcome) -> Outcome {
    if outcome.code != exit::OK {
        return outcome;
    }
    match write_private(file, &outcome.out) {
        Ok(()) => Outcome { out: String::new(), ..outcome },
        Err(error) => Outcome::error(exit::UNAVAILABLE, &format!("cannot write {}: {error}", file.display())),
    }
}

fn write_private(path: &Path, text: &str) -> std::io::Result<()> {
    use std::os::unix::fs::OpenOptionsExt as _;
    broker::check_output_path(path)?;
    let mut file = std::fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())
}

pub(super) fn import(node: &Node, line: &CommandLine, timeout: Option<Duration>) -> Outcome {
    let read = match line.arguments.first().map(String::as_str) {
        None | Some("-") => text_input::read(std::io::stdin(), MAX_DOCUMENT_BYTES),
        Some(path) => text_input::read_file(Path::new(path), MAX_DOCUMENT_BYTES),
    };
    let document = match read {
        Ok(document) => document,
        Err(error) => return Outcome::error(exit::DATA, &format!("cannot read the definitions: {error}")),
    };
    if document.trim().is_empty() {
        return Outcome::error(exit::DATA, "the input contains no definitions");
    }
    let patience = Some(timeout.filter(|timeout| !timeout.is_zero()).unwrap_or(STARTUP_TIMEOUT));
    match node.ask("import_definitions", &[document], &json!({}), patience) {
        Ok(Answer { value: Some(report), .. }) => {
            let lines = |name: &str| {
                let texts = report[name].as_array().into_iter().flatten().filter_map(Value::as_str);
                texts.map(|text| format!(" * {text}\n")).collect::<String>()
            };
            let mut out = format!("Successfully imported definitions: {} items\n", cell(&report["imported"]));
            if !lines("skipped").is_empty() {
                out.push_str(&format!("Skipped:\n{}", lines("skipped")));
            }
            match report["failed"].as_u64() {
                Some(0) => Outcome::done(out),
                failed => Outcome::error(
                    exit::UNAVAILABLE,
                    &format!("{} items were not imported:\n{}", failed.unwrap_or_default(), lines("problems")),
                ),
            }
        }
        Ok(_) => Outcome::error(exit::SOFTWARE, "unexpected response from the node"),
        Err(AskError::Timeout) => Outcome::error(exit::TEMPORARY, "timed out waiting for the import to finish"),
        Err(AskError::Unreachable(why)) => Outcome::unreachable(node, &why),
        Err(AskError::Refused { kind, text }) if matches!(kind.as_str(), "elsewhere" | "unavailable") => {
            Outcome::error(exit::UNAVAILABLE, &text)
        }
        Err(AskError::Refused { text, .. }) => Outcome::error(exit::DATA, &text),
    }
}

/// Prints the hash of a password, in the format of definitions.
pub(super) fn hash_password(line: &CommandLine) -> Outcome {
    let algorithm = match line.option("hashing-algorithm").unwrap_or("sha256").to_ascii_lowercase().as_str() {
        "sha256" | "sha-256" => HashAlgorithm::Sha256,
        "sha512" | "sha-512" => HashAlgorithm::Sha512,
        "md5" => HashAlgorithm::Md5,
        other => {
            return Outcome::error(
                exit::DATA,
                &format!("unsupported hashing algorithm: {other}. Use sha256, sha512 or md5"),
            );
        }
    };
    let (password, banner) = match line.arguments.first().filter(|password| !password.is_empty()) {
        Some(password) => {
            let password = password.trim_end_matches(['\r', '\n']);
            (password.to_owned(), format!("Will hash password {password}\n"))
        }
        None => match read_secret(line, true) {
            Ok(password) => (password, "Will hash provided password\n".to_owned()),
            Err(text) => return Outcome::error(exit::DATA, &text),
        },
    };
    let banner = if is_quiet(line) { "" } else { &banner };
    match PasswordHash::with(Password::Plain(&password), algorithm) {
        Ok(Some(hash)) => Outcome::done(format!("{banner}{}\n", hash.to_base64())),
        Ok(None) => Outcome::error(exit::DATA, "Password cannot be blank/empty"),
        Err(error) => Outcome::error(exit::SOFTWARE, &error.to_string()),
    }
}

/// Lists the addresses of a host, as this machine knows them.
pub(super) fn resolve(line: &CommandLine) -> Outcome {
    let wants_v6 = match line.option("address-family").unwrap_or("ipv4").to_ascii_lowercase().as_str() {
        "ipv4" | "inet" => false,
        "ipv6" | "inet6" => true,
        other => {
            let text = format!("unsupported IP address family {other}. Valid values are: ipv4, ipv6");
            return Outcome::error(exit::DATA, &text);
        }
    };
    let found = (line.arguments[0].as_str(), 0).to_socket_addrs().into_iter().flatten();
    let mut found: Vec<String> =
        found.map(|address| address.ip()).filter(|ip| ip.is_ipv6() == wants_v6).map(|ip| ip.to_string()).collect();
    found.dedup();
    if found.is_empty() {
        return Outcome::error(exit::DATA, "Hostname does not resolve (resolution failed with an nxdomain)");
    }
    Outcome::done(format!("{}\n", found.join("\n")))
}
