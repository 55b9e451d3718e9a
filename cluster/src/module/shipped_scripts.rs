//! Writes the scripts of the templates to the run directory, from where the modules run
//! them.
//!
//! They are part of the program, so an upgrade also corrects the modules that exist already.

use cluster_config::templates::find_template;
use fsrepl::os::durable::update_public_file;
use std::io;
use std::path::{Path, PathBuf};

/// Returns the absolute path of the directory with the scripts of `template`.
pub fn locate(run: &Path, template: &str) -> PathBuf {
    let dir = run.join("templates").join(template);
    std::path::absolute(&dir).unwrap_or(dir)
}

/// Makes the files in that directory equal to those of this version.
pub fn install(run: &Path, template: &str) -> io::Result<()> {
    let dir = locate(run, template);
    let scripts = find_template(template)
        .map_err(io::Error::other)?
        .list_scripts();
    scripts
        .iter()
        .try_for_each(|(name, text)| update_public_file(&dir.join(name), text).map(drop))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::module::Environment;
    use std::fs;

    #[test]
    fn scripts_of_an_older_version_are_replaced_and_those_of_the_module_take_precedence() {
        let (run, module) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let shipped = locate(run.path(), "mirror").join("start");
        update_public_file(&shipped, "old").unwrap();
        install(run.path(), "mirror").unwrap();
        assert!(
            fs::read_to_string(&shipped)
                .unwrap()
                .contains("start_application")
        );

        let environment = Environment {
            template_dir: shipped.parent().map(Path::to_owned),
            ..Environment::default()
        };
        let own = module.path().join("start");
        assert_eq!(
            environment.build_script_command(&own),
            [Path::new("/bin/sh"), &shipped]
        );
        fs::write(&own, "").unwrap();
        assert_eq!(environment.build_script_command(&own), [own]);
    }
}
