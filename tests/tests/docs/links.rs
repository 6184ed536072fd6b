//! Links between pages, and references to pages and files.

use std::fs;

use crate::markdown::{Page, code_spans, files, root};

#[test]
fn relative_links_and_anchors_resolve() {
    let (mut checked, mut broken) = (0, Vec::new());
    for page in Page::all("") {
        for link in page.links().filter(|link| !link.contains("://") && !link.starts_with("mailto:")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.path.clone() } else { page.path.with_file_name("").join(file) };
            checked += 1;
            if !target.exists() || !(anchor.is_empty() || Page::read(target).anchors().any(|it| it == anchor)) {
                broken.push(format!("{}: {link}", page.path.display()));
            }
        }
    }
    assert!(checked > 100, "only {checked} links were found");
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn every_page_is_listed_in_the_readme_or_the_architecture_overview() {
    let indexes = [Page::read("README.md"), Page::read("ARCHITECTURE.md")];
    let listed: Vec<_> = indexes.iter().flat_map(Page::links).map(|link| root().join(link)).collect();
    let mut unlisted = files(&root().join("docs"), "md");
    unlisted.retain(|page| !listed.contains(page));
    assert!(unlisted.is_empty(), "add these pages to the table in README.md or ARCHITECTURE.md: {unlisted:#?}");
}

#[test]
fn source_paths_in_the_documentation_exist() {
    let mut missing = Vec::new();
    for page in Page::all("") {
        let is_path = |span: &&str| {
            ["crates/", "tests/", "deploy/", "benches/"].iter().any(|prefix| span.starts_with(prefix))
                && !span.contains([' ', '*'])
        };
        let paths = code_spans(&page.prose).filter(is_path);
        missing.extend(
            paths.filter(|path| !root().join(path).exists()).map(|path| format!("{}: {path}", page.path.display())),
        );
    }
    assert!(missing.is_empty(), "the documentation names files that do not exist: {missing:#?}");
}

#[test]
fn pages_named_in_the_source_exist() {
    let mut missing = Vec::new();
    for file in files(&root().join("crates"), "rs").into_iter().chain(files(&root().join("deploy"), "conf")) {
        let text = fs::read_to_string(&file).expect("a text file");
        let words = text.split(|c: char| !c.is_alphanumeric() && !"/-_.".contains(c));
        let pages = words.map(|word| word.trim_end_matches('.')).filter(|word| word.starts_with("docs/"));
        missing
            .extend(pages.filter(|page| !root().join(page).exists()).map(|page| format!("{}: {page}", file.display())));
    }
    assert!(missing.is_empty(), "the source names pages that do not exist: {missing:#?}");
}
