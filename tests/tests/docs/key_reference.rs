//! Generates the reference of all configuration keys from `docs/configuration-keys.in` and the key tables of the topic pages.

use std::fmt::Write as _;
use std::fs;

use crate::markdown::{Page, root};

pub(crate) const REFERENCE: &str = "docs/configuration-keys.md";
const COMMAND: &str = "UPDATE_DOCS=1 cargo test -p warrenmq-tests --test docs key_reference";
/// Pages whose "Key" tables describe runtime parameters and policies instead of configuration keys.
const PARAMETER_PAGES: [&str; 2] = ["shovels.md", "federation.md"];

fn generate() -> String {
    let mut text =
        format!("<!-- Generated from configuration-keys.in and the key tables of the other pages:\n{COMMAND} -->\n\n");
    text.push_str(&fs::read_to_string(root().join("docs/configuration-keys.in")).expect("a text file"));
    for page in Page::all("docs") {
        let file = page.path.strip_prefix(root().join("docs")).expect("a page of the manual").display().to_string();
        if page.path.ends_with(REFERENCE) || PARAMETER_PAGES.contains(&file.as_str()) {
            continue;
        }
        let (mut headings, mut anchors, mut anchor) = (Vec::new(), page.anchors(), String::new());
        for paragraph in page.prose.split("\n\n").map(str::trim) {
            if paragraph.starts_with('#') {
                headings.push(paragraph.trim_start_matches(['#', ' ']));
                anchor = anchors.next().expect("each heading has an anchor");
            } else if paragraph.starts_with("| Key |") {
                let (title, section) = (headings[0], headings[headings.len() - 1]);
                let table = paragraph.replace("](#", &format!("]({file}#"));
                let _ = writeln!(text, "\n## {title}: {section}\n\nSee [{title}]({file}#{anchor}).\n\n{table}");
            }
        }
    }
    text
}

#[test]
fn the_key_reference_is_current() {
    let (path, expected) = (root().join(REFERENCE), generate());
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, &expected).expect("the reference is written");
    }
    let is_current = fs::read_to_string(path).expect("a text file") == expected;
    assert!(is_current, "{REFERENCE} is generated. Edit its sources, then run: {COMMAND}");
}
