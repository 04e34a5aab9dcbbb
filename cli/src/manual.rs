//! Generates shell completions and man pages from the commands and flags of `skiff` or `skiffctl`.

use std::io;

use clap::Command;
use clap_complete::Shell;
use clap_mangen::Man;

/// Returns the completion script of `program` for a shell.
pub(crate) fn completion_script(mut program: Command, shell: Shell) -> Vec<u8> {
    let name = program.get_name().to_owned();
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut program, name, &mut text);
    text
}

/// Returns the file name and the text of each man page. There is one page for `program`, and one
/// for each of its commands, such as `skiff-lab-up.1`.
pub(crate) fn man_pages(program: Command) -> io::Result<Vec<(String, Vec<u8>)>> {
    let source = format!("Skiff {}", env!("CARGO_PKG_VERSION"));
    let mut program =
        crate::help::add_help_headings_and_examples(program).disable_help_subcommand(true);
    program.build();
    let mut pages = Vec::new();
    let mut commands = vec![program];
    while let Some(command) = commands.pop() {
        let visible = command.get_subcommands().filter(|command| !command.is_hide_set());
        commands.extend(visible.cloned());
        let page = Man::new(command).source(&source).manual("Skiff");
        let mut text = Vec::new();
        page.render(&mut text)?;
        pages.push((page.get_filename(), text));
    }
    pages.sort();
    Ok(pages)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn every_command_has_a_page_and_every_flag_a_completion() {
        let skiff = crate::skiff::args::Cli::command();
        let pages = man_pages(skiff.clone()).unwrap();
        let text = |name: &str| {
            let page = pages.iter().find(|(file, _)| file == name);
            String::from_utf8(page.unwrap_or_else(|| panic!("no {name}")).1.clone()).unwrap()
        };
        assert!(text("skiff.1").contains("skiff\\-agent(1)"), "{}", text("skiff.1"));
        assert!(text("skiff-lab-up.1").contains("\\-\\-masters"));
        let up = text("skiff-up.1");
        assert!(up.contains("CONTAINERS") && up.contains("sudo skiff up"), "{up}");
        assert!(!pages.iter().any(|(file, _)| file.contains("front")), "a hidden command");
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let text = String::from_utf8(completion_script(skiff.clone(), shell)).unwrap();
            assert!(text.contains("node-labels"), "{shell}");
        }
    }
}
