//! Parses a lesson. A lesson consists of shell scripts and the file `lesson.md`, which contains the
//! settings, the task, the hints and the explanation.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use serde::Deserialize;

pub(crate) const PAGE_FILE: &str = "lesson.md";
pub(crate) const MANIFESTS_FILE: &str = "setup.yaml";
pub(crate) const SETUP_SCRIPT: &str = "setup.sh";
pub(crate) const CHECK_SCRIPT: &str = "check.sh";
pub(crate) const SOLUTION_SCRIPT: &str = "solution.sh";
/// An optional script with an almost correct solution, which the check must reject.
pub(crate) const NEAR_MISS_SCRIPT: &str = "near-miss.sh";

/// The contents of a lesson's files. The keys are the paths relative to the lesson's folder.
pub(crate) type LessonFiles = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Lesson {
    /// The name of a built-in lesson, or the absolute path of the folder of a teacher's lesson.
    pub id: String,
    pub settings: Settings,
    pub title: String,
    pub task: String,
    pub hints: Vec<String>,
    pub explanation: String,
    pub files: LessonFiles,
}

/// A lesson's settings. They are written in YAML between two `---` lines at the top of `lesson.md`.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settings {
    /// The heading under which `skiff learn list` shows the lesson.
    pub chapter: String,
    masters: Option<u32>,
    nodes: Option<u32>,
    hollow: u32,
    without: Vec<String>,
    /// The Skiff function that the lesson is about, written as `FUNCTION in FILE`.
    pub source: Option<String>,
    /// The programs that the lesson needs on the host. Each value tells the learner how to install
    /// the program.
    needs: BTreeMap<String, String>,
}

impl Settings {
    /// Returns the number of nodes that run containers. The default is one. It is zero if the
    /// lesson uses hollow nodes, which are simulated nodes that run no containers.
    pub(crate) fn node_count(&self) -> u32 {
        self.nodes.unwrap_or(u32::from(self.hollow == 0))
    }

    /// Returns the flags with which `skiff lab up` creates the lesson's lab.
    pub(crate) fn lab_flags(&self) -> Vec<String> {
        let mut flags = vec![
            format!("--masters={}", self.masters.unwrap_or(1)),
            format!("--nodes={}", self.node_count()),
            format!("--hollow={}", self.hollow),
        ];
        if !self.without.is_empty() {
            flags.push(format!("--without={}", self.without.join(",")));
        }
        flags
    }
}

impl Lesson {
    pub(crate) fn parse(id: String, mut files: LessonFiles) -> anyhow::Result<Self> {
        // Remove byte order marks and carriage returns, because a shell accepts neither in a
        // script.
        for (path, content) in &mut files {
            if path.extension().is_some_and(|extension| extension == "md" || extension == "sh") {
                let text = skiff_text::yaml::decode(content).with_context(|| {
                    format!("cannot decode the file; save {} as UTF-8", path.display())
                })?;
                *content = text.trim_start_matches('\u{feff}').replace("\r\n", "\n").into_bytes();
            }
        }
        let mut lesson = Self { id, files, ..Self::default() };
        // The check script and the solution script must each contain at least one command. An empty
        // check script would always succeed, whatever the learner has done.
        for script in [CHECK_SCRIPT, SOLUTION_SCRIPT] {
            let mut lines = lesson.file_text(script).lines().map(str::trim);
            let has_command = lines.any(|line| !line.is_empty() && !line.starts_with('#'));
            ensure!(has_command, "{script} is missing, or has no command");
        }
        let page = lesson.file_text(PAGE_FILE).to_owned();
        lesson.parse_page(&page).context(PAGE_FILE)?;
        Ok(lesson)
    }

    /// Returns the lesson's name. For a teacher's lesson, this is the name of its folder.
    pub(crate) fn name(&self) -> &str {
        self.id.rsplit('/').next().unwrap_or_default()
    }

    /// Returns the folder of a teacher's lesson, or `None` for a built-in lesson.
    pub(crate) fn folder(&self) -> Option<&Path> {
        Some(Path::new(&self.id)).filter(|path| path.is_absolute())
    }

    pub(crate) fn has_nonempty_file(&self, file: &str) -> bool {
        self.files.get(Path::new(file)).is_some_and(|content| !content.is_empty())
    }

    /// Fails if the lesson needs a program that is not found in `search_path`. The error includes
    /// the lesson's advice on how to install the program.
    pub(crate) fn require_programs(&self, search_path: &[PathBuf]) -> anyhow::Result<()> {
        for (program, advice) in &self.settings.needs {
            ensure!(
                search_path.iter().any(|dir| dir.join(program).is_file()),
                "this lesson needs the program `{program}`, which is not in PATH, so nothing was set up.\n\n\
                 {}\n\n\
                 If you have the program, sudo may hide it. Run this in your usual shell:\n\n    \
                 sudo ln -s \"$(command -v {program})\" /usr/bin/\n\n\
                 Then repeat your command, or choose another lesson from `skiff learn list`.",
                advice.trim()
            );
        }
        Ok(())
    }

    /// Returns the text of one of the lesson's files, or an empty string if the file is missing.
    pub(crate) fn file_text(&self, file: &str) -> &str {
        let content = self.files.get(Path::new(file));
        content.and_then(|bytes| str::from_utf8(bytes).ok()).unwrap_or_default()
    }

    /// Returns the handouts, which are the files in the lesson's folder `files/`. The learner gets
    /// a copy of them to edit.
    pub(crate) fn files_for_learner(&self) -> impl Iterator<Item = (&Path, &Vec<u8>)> {
        self.files
            .iter()
            .filter_map(|(path, content)| Some((path.strip_prefix("files").ok()?, content)))
    }

    fn parse_page(&mut self, page: &str) -> anyhow::Result<()> {
        let lines: Vec<&str> = page.trim_start().lines().map(str::trim_end).collect();
        let mut body = lines.as_slice();
        if let ["---", rest @ ..] = body {
            let end = rest.iter().position(|line| *line == "---");
            let end = end.context(
                "the settings do not end with a line `---`; add that line after the YAML \
                 settings at the top of the file",
            )?;
            self.settings = parse_settings(&lines[..=end].join("\n"))?;
            body = &rest[end + 1..];
        }
        let mut body = body.iter().skip_while(|line| line.is_empty());
        let title = body.next().and_then(|line| line.strip_prefix("# "));
        self.title = title.context("the text must begin with a line `# Title`")?.trim().to_owned();

        let mut section = &mut self.task;
        let mut is_code = false;
        for line in body {
            is_code ^= line.trim_start().starts_with("```");
            let heading = line.strip_prefix("##").filter(|_| !is_code).unwrap_or_default();
            let word = heading.split(|c: char| !c.is_alphabetic()).find(|word| !word.is_empty());
            match word.map(str::to_lowercase).as_deref() {
                Some("hint" | "hints") => section = self.hints.push_mut(String::new()),
                Some("explanation") => section = &mut self.explanation,
                _ => section.extend([line, "\n"]),
            }
        }
        self.hints.retain(|hint| !hint.trim().is_empty());
        ensure!(!self.task.trim().is_empty(), "the lesson has no task after its title");
        Ok(())
    }
}

fn parse_settings(yaml: &str) -> anyhow::Result<Settings> {
    let value = skiff_text::yaml::read(yaml)?;
    // First deserialize each setting separately, so that an error can say which setting is wrong.
    for (key, setting) in value.as_object().into_iter().flatten() {
        Settings::deserialize(serde_json::json!({key: setting}))
            .with_context(|| format!("the setting `{key}` is invalid"))?;
    }
    let settings = Option::<Settings>::deserialize(value);
    Ok(settings.context("the settings must be lines such as `nodes: 2`")?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMPLETE_PAGE: &str = "---\nhollow: 2\nwithout: [scheduler, job]\n---\n\n# Title\nDo it.\n```\n## Hint\n```\n\
        ## Hint 1\nOne.\n### hint: more\nTwo.\n## Explanation\nSo.";

    fn parse_lesson(
        page: &str,
        check: &str,
        encode: fn(&str) -> Vec<u8>,
    ) -> anyhow::Result<Lesson> {
        let files = [(PAGE_FILE, page), (CHECK_SCRIPT, check), (SOLUTION_SCRIPT, "true\n")];
        Lesson::parse("a".into(), files.map(|(name, text)| (name.into(), encode(text))).into())
    }

    #[test]
    fn a_page_is_split_at_its_headings() {
        let lesson = parse_lesson(COMPLETE_PAGE, "true", |text| text.into()).unwrap();
        assert_eq!(lesson.title, "Title");
        assert_eq!(lesson.task, "Do it.\n```\n## Hint\n```\n");
        assert_eq!(lesson.hints, ["One.\n", "Two.\n"]);
        assert_eq!(lesson.explanation, "So.\n");
        let flags = lesson.settings.lab_flags().join(" ");
        assert_eq!(flags, "--masters=1 --nodes=0 --hollow=2 --without=scheduler,job");
        for page in ["# Title\nTask", "---\n---\n# Title\nTask"] {
            assert_eq!(
                parse_lesson(page, "true", |text| text.into()).unwrap().settings.node_count(),
                1
            );
        }
    }

    #[test]
    fn a_missing_program_is_named_with_the_lessons_advice() {
        let page = "---\nneeds:\n  tool: |\n    Download it.\n---\n# Title\nTask";
        let lesson = parse_lesson(page, "true", |text| text.into()).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let search_path = [dir.path().to_owned()];
        let message = lesson.require_programs(&search_path).unwrap_err().to_string();
        assert!(message.contains("`tool`") && message.contains("Download it."), "{message}");
        std::fs::write(dir.path().join("tool"), "").unwrap();
        lesson.require_programs(&search_path).unwrap();
    }

    #[test]
    fn files_from_windows_read_alike() {
        let read = |save| parse_lesson(COMPLETE_PAGE, "true\n", save).unwrap();
        let plain = read(|text| text.into());
        assert_eq!(read(|text| format!("\u{feff}{}", text.replace('\n', "\r\n")).into()), plain);
        let wide = |text: &str| {
            format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
        };
        assert_eq!(read(wide), plain);
    }

    #[test]
    fn an_error_names_the_mistake() {
        for (page, check, expected) in [
            (COMPLETE_PAGE, "#!/bin/sh\n\n", "check.sh is missing, or has no command"),
            ("Task", "true", "`# Title`"),
            ("# Title\n## Hint\nOne.", "true", "no task"),
            ("---\nnodes: 2\n# Title\nTask", "true", "do not end"),
            ("---\nnode: 2\n---\n# Title\nTask", "true", "unknown field `node`"),
            ("---\nnodes: two\n---\n# Title\nTask", "true", "the setting `nodes`"),
        ] {
            let message =
                format!("{:#}", parse_lesson(page, check, |text| text.into()).unwrap_err());
            assert!(message.contains(expected), "{message}");
        }
    }
}
