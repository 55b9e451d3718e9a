//! Finds the directories that the settings of nginx, Apache, Caddy and lighttpd publish.

use super::ScanError;
use super::files::read_file_at;
use cluster_api::hosts::{Content, Inventory, Needs, is_below_any};
use cluster_config::lookup::none_if_missing;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

/// The directives whose last argument is a published directory, in lower case.
const DIRECTIVES: &[&str] = &["alias", "documentroot", "root", "server.document-root"];

/// The web roots that each file of settings names, with the content in which they were found.
#[derive(Default)]
pub struct WebRootCache(BTreeMap<PathBuf, (Content, Vec<PathBuf>)>);

impl WebRootCache {
    /// Returns the web roots in the settings of the modules. It reads only files that have changed.
    pub fn list(
        &mut self,
        all_needs: &[&Needs],
        inventory: &Inventory,
    ) -> Result<BTreeSet<PathBuf>, ScanError> {
        let settings = list_settings(all_needs, inventory);
        self.0
            .retain(|path, (content, _)| settings.get(path.as_path()) == Some(&&*content));

        for (path, content) in settings {
            if self.0.contains_key(path) {
                continue;
            }
            let file = none_if_missing(read_file_at(path, path));
            if let Some((_, _, bytes)) = file.map_err(ScanError::reading(path))? {
                let roots = parse_web_roots(&String::from_utf8_lossy(&bytes));
                self.0.insert(path.to_owned(), (content.clone(), roots));
            }
        }

        let roots = self.0.values().flat_map(|(_, roots)| roots);
        Ok(roots.cloned().collect())
    }
}

/// Returns the files that the modules declare or have read, except for sites that are not enabled.
fn list_settings<'a>(
    all_needs: &[&Needs],
    inventory: &'a Inventory,
) -> BTreeMap<&'a Path, &'a Content> {
    let mut files = BTreeMap::new();
    let mut linked_names = BTreeSet::new();
    for (path, entry) in &inventory.files {
        let is_needed =
            |needs: &&Needs| is_below_any(path, &needs.files) || needs.used_files.contains(path);
        if !all_needs.iter().any(is_needed) {
            continue;
        }
        match &entry.content {
            Content::File { .. } => drop(files.insert(path.as_path(), &entry.content)),
            Content::Link(target) => linked_names.extend(target.file_name()),
            Content::Directory | Content::Unreadable(_) => {}
        }
    }

    // Debian enables a file in a directory such as `sites-available` with a link.
    files.retain(|path, _| {
        let needs_link = path.to_string_lossy().contains("-available/");
        !needs_link || path.file_name().is_some_and(|it| linked_names.contains(it))
    });
    files
}

fn parse_web_roots(text: &str) -> Vec<PathBuf> {
    let lines = text.lines().filter_map(|line| line.split('#').next());
    let statements = lines.flat_map(|line| line.split([';', '{', '}']));
    statements.filter_map(parse_statement).collect()
}

fn parse_statement(statement: &str) -> Option<PathBuf> {
    let (directive, arguments) = statement.trim().split_once([' ', '\t', '='])?;
    if !DIRECTIVES.contains(&directive.to_ascii_lowercase().as_str()) {
        return None;
    }

    let last = match arguments.strip_suffix(['"', '\'']) {
        Some(quoted) => quoted.rsplit(['"', '\'']).next()?,
        None => arguments.split_whitespace().last()?,
    };
    // Any directory before a variable may be published.
    let is_literal = |part: &Component<'_>| !part.as_os_str().as_encoded_bytes().contains(&b'$');
    let path = PathBuf::from_iter(Path::new(last).components().take_while(is_literal));

    let has_detour = path.components().any(|part| part == Component::ParentDir);
    if !path.is_absolute() || has_detour {
        return None;
    }
    Some(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hosts::tests::make_file;
    use std::fs;

    #[test]
    fn web_root_is_the_last_argument_of_a_directive() {
        for (text, expected) in [
            (
                "location / { root /opt/a/; } # root /opt/b;",
                Some("/opt/a"),
            ),
            ("\tDocumentRoot \"/opt/a b\"", Some("/opt/a b")),
            ("Alias /wiki /usr/share/wiki", Some("/usr/share/wiki")),
            ("root * /usr/share/caddy", Some("/usr/share/caddy")),
            ("server.document-root = \"/opt/a\"", Some("/opt/a")),
            ("root /opt/sites/$host/web;", Some("/opt/sites")),
            ("root /opt/../root;", None),
            ("root html;", None),
            ("include /usr/share/nginx/modules;", None),
        ] {
            let expected = Vec::from_iter(expected.map(PathBuf::from));
            assert_eq!(parse_web_roots(text), expected, "{text}");
        }
    }

    #[test]
    fn site_counts_once_it_is_enabled_and_is_read_again_after_a_change() {
        let dir = tempfile::tempdir().unwrap();
        let site = dir.path().join("sites-available/shop");
        fs::create_dir(site.parent().unwrap()).unwrap();
        let needs = Needs {
            files: [dir.path().to_owned()].into(),
            ..Needs::default()
        };
        let mut cache = WebRootCache::default();
        let mut list = |inventory: &mut Inventory, root: &str| {
            fs::write(&site, format!("root {root};")).unwrap();
            inventory.files.insert(site.clone(), make_file(root));
            Vec::from_iter(cache.list(&[&needs], inventory).unwrap())
        };

        let mut inventory = Inventory::default();
        assert!(list(&mut inventory, "/opt/a").is_empty());

        let mut link = make_file("");
        link.content = Content::Link(site.clone());
        inventory.files.insert(dir.path().join("enabled"), link);
        for root in ["/opt/a", "/opt/b"] {
            assert_eq!(list(&mut inventory, root), [Path::new(root)]);
        }
    }
}
