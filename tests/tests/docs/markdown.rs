//! Reads the subset of Markdown that the documentation uses.

use std::fs;
use std::path::{Path, PathBuf};

/// Directories that hold build output or dependencies.
const GENERATED: [&str; 2] = ["target", "node_modules"];

/// The root of the repository.
pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ is in the workspace")
}

/// All source files below a directory that have this extension.
pub(crate) fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).expect("a readable directory") {
        let entry = entry.expect("a directory entry");
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        if name.starts_with('.') || GENERATED.contains(&name.as_str()) {
            continue;
        }
        if entry.file_type().expect("a file type").is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|it| it == extension) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// The contents of the inline code spans in a text.
pub(crate) fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// A Markdown file, split into prose and fenced code blocks.
pub(crate) struct Page {
    pub(crate) path: PathBuf,
    /// Everything outside code blocks.
    pub(crate) prose: String,
    /// The language and text of each code block.
    blocks: Vec<(String, String)>,
}

impl Page {
    /// Reads a file. A relative path starts at the root of the repository.
    pub(crate) fn read(path: impl AsRef<Path>) -> Page {
        let path = root().join(path);
        let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let (mut prose, mut blocks) = (String::new(), Vec::new());
        let mut open: Option<(String, String)> = None;
        for line in text.split_inclusive('\n') {
            match (line.trim().strip_prefix("```"), &mut open) {
                (Some(language), None) => open = Some((language.to_owned(), String::new())),
                (Some(_), Some(_)) => blocks.extend(open.take()),
                (None, Some((_, code))) => code.push_str(line),
                (None, None) => prose.push_str(line),
            }
        }
        assert!(open.is_none(), "{} has an unclosed code block", path.display());
        Page { path, prose, blocks }
    }

    /// All pages below a directory of the repository.
    pub(crate) fn all(directory: &str) -> Vec<Page> {
        files(&root().join(directory), "md").into_iter().map(Page::read).collect()
    }

    /// The code blocks in one language.
    pub(crate) fn code(&self, language: &str) -> Vec<&str> {
        self.blocks.iter().filter(|(it, _)| it == language).map(|(_, code)| code.as_str()).collect()
    }

    /// The targets of all links and images.
    pub(crate) fn links(&self) -> impl Iterator<Item = &str> {
        self.prose.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0))
    }

    /// The anchors that GitHub generates for the headings.
    pub(crate) fn anchors(&self) -> impl Iterator<Item = String> {
        self.prose.lines().filter(|line| line.starts_with('#')).map(|line| {
            let heading = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
            heading.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
        })
    }

    /// The body rows of the tables whose header starts with these columns.
    pub(crate) fn rows(&self, header: &[&str]) -> Vec<Vec<&str>> {
        let tables = self.prose.split("\n\n").map(str::trim).filter(|paragraph| paragraph.starts_with('|'));
        let mut rows = Vec::new();
        for table in tables {
            let mut lines =
                table.lines().map(|line| line.trim_matches('|').split('|').map(str::trim).collect::<Vec<_>>());
            if lines.next().is_some_and(|columns| columns.starts_with(header)) {
                rows.extend(lines.skip(1));
            }
        }
        rows
    }
}
