//! Spells the paths of a snapshot that covers only some directories.

use crate::names::shell_word;
use cluster::config::is_within;

/// Gives the paths of a scope one spelling and one order, and drops those that lie within others.
/// The root directory leaves none, because it means the whole file system.
pub fn normal_paths(paths: &[String]) -> Vec<String> {
    let spell = |path: &String| {
        let names = path.split('/').filter(|name| !matches!(*name, "" | "."));
        String::from_iter(names.map(|name| format!("/{name}")))
    };
    let mut all = Vec::from_iter(paths.iter().map(spell));
    all.sort();

    let mut normal: Vec<String> = Vec::new();
    for path in all {
        let is_above = |known: &String| is_within(path.as_bytes(), known.as_bytes());
        if !normal.iter().any(is_above) {
            normal.push(path);
        }
    }
    normal.retain(|path| !path.is_empty());
    normal
}

/// The command that removes the schedule with these paths.
pub fn removal_command(name: &str, paths: &[String]) -> String {
    let option = |path: &String| format!(" --path {}", shell_word(path));
    let options = String::from_iter(paths.iter().map(option));
    format!("pulsar snapshot schedule {name}{options} --remove")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_get_one_spelling_and_order() {
        let normal =
            |paths: &[&str]| normal_paths(&Vec::from_iter(paths.iter().map(|path| (*path).into())));
        assert_eq!(
            normal(&["home/anna/", "/b//c/.", "/home", "/home-old", "/home"]),
            ["/b/c", "/home", "/home-old"]
        );
        assert!(normal(&["/home", "/"]).is_empty());
    }
}
