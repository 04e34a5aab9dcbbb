//! The commands of `skiff learn`.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use skiff_util::advice::{DOCKER_SOCKET, LEARN_DIR, Scope};
use tokio::signal::unix::{SignalKind, signal};

use crate::learn::args::{Command, LearnArgs};
use crate::learn::image::Images;
use crate::learn::lesson::{Lesson, NEAR_MISS_SCRIPT, PAGE_FILE, SOLUTION_SCRIPT};
use crate::learn::progress::{self, Attempt, Progress};
use crate::learn::runner::LessonRunner;
use crate::learn::{catalog, show};

/// After a lesson's solution script has run, the cluster needs time to reach the expected state.
/// The lesson's check script is repeated for at most this long.
const CHECK_TIMEOUT_AFTER_SOLUTION: Duration = Duration::from_secs(60);

/// Runs a command of `skiff learn`.
pub async fn run(args: LearnArgs, images: impl Images) -> anyhow::Result<ExitCode> {
    let command = match args.command {
        Some(Command::App(app)) => return app.serve().await,
        Some(Command::Fetch(fetch)) => return Ok(fetch.run().await),
        other => other.unwrap_or(Command::List { folder: None }),
    };
    let runner = LessonRunner {
        dir: std::path::absolute(&args.dir)?,
        docker_socket: std::path::absolute(&args.docker_socket)?,
        program: std::env::current_exe()
            .context("cannot find the path of the running skiff binary")?,
        is_test: matches!(command, Command::Test { .. }),
    };
    let flags = vec![LEARN_DIR.with(&runner.dir), DOCKER_SOCKET.with(&runner.docker_socket)];
    skiff_util::advice::declare(vec![Scope {
        commands: &["skiff learn"],
        needs_root: true,
        flags,
    }]);
    if runner.dir.exists() {
        skiff_util::files::trusted::check_dir(&runner.dir)
            .with_context(|| format!("cannot use the directory {}", runner.dir.display()))?;
    }
    let progress = Progress::read(&runner.dir)?;
    let mut session = LearnSession { runner, progress, images, lock: None };
    // Scripts run in their own process group, so a signal does not reach them. Instead, the signal
    // makes `select!` drop the session's future, and this kills the scripts.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut term = signal(SignalKind::terminate())?;
    tokio::select! {
        ended = session.run(command) => ended,
        _ = interrupt.recv() => bail!("interrupted"),
        _ = term.recv() => bail!("terminated"),
    }
}

/// The state of one run of a `skiff learn` command.
struct LearnSession<I> {
    runner: LessonRunner,
    progress: Progress,
    images: I,
    lock: Option<std::fs::File>,
}

impl<I: Images> LearnSession<I> {
    async fn run(&mut self, command: Command) -> anyhow::Result<ExitCode> {
        match command {
            Command::List { folder } => show::print_lesson_list(folder.as_deref(), &self.progress)?,
            Command::Start { lesson } => self.start_lesson(lesson).await?,
            Command::Shell { command } => {
                require_root()?;
                self.require_running_lab()?;
                if command.is_empty() {
                    say!(
                        "Commands in this shell act on the lab of this lesson, and of later \
                         lessons. Type `exit` to leave the shell."
                    );
                }
                self.runner.exec_command_or_shell(&command)?;
            }
            Command::Task { lesson } => show::print_task(&self.load_lesson(lesson)?, &self.runner),
            Command::Hint => self.show_next_hint()?,
            Command::Check { wait } => {
                return self.check_learners_solution(Duration::from_secs(wait.into())).await;
            }
            Command::Solution { apply: true, .. } => return self.apply_solution().await,
            Command::Solution { lesson, .. } => {
                show::print_solution(&self.load_lesson(lesson)?, &self.runner)
            }
            Command::Source { lesson } => show::print_source_code(&self.load_lesson(lesson)?)?,
            Command::Reset => {
                self.lock_and_reload_progress()?;
                let lesson = self.load_lesson(None)?;
                self.set_up_lesson(&lesson).await?;
                show::print_task_and_next_steps(&lesson, &self.runner);
            }
            Command::Stop { purge } => self.stop_lesson(purge).await?,
            Command::Test { lessons } => self.test_lessons(&lessons).await?,
            Command::Other(words) => return Ok(show::report_unknown_command(&words.join(" "))),
            Command::App(_) | Command::Fetch(_) => {
                unreachable!("`app` and `fetch` run before a session is created")
            }
        }
        Ok(ExitCode::SUCCESS)
    }

    async fn start_lesson(&mut self, wanted: Option<String>) -> anyhow::Result<()> {
        let lesson = match wanted {
            Some(wanted) => find_lesson_to_run(&wanted)?,
            None => self
                .next_unfinished_lesson()?
                .context("all lessons are finished; to repeat a lesson, give its name")?,
        };
        self.init_and_lock_learn_dir()?;
        if self.require_running_lab().is_ok()
            && self.progress.require_running_lesson()?.id == lesson.id
        {
            say!(
                "The lesson is running already. `skiff learn reset` begins it again, and erases its volumes.\n"
            );
        } else {
            self.set_up_lesson(&lesson).await?;
        }
        show::print_task_and_next_steps(&lesson, &self.runner);
        Ok(())
    }

    /// Sets up a lesson in a new lab. The attempt counts as ready only after the last step has
    /// succeeded.
    async fn set_up_lesson(&mut self, lesson: &Lesson) -> anyhow::Result<()> {
        if let Some(folder) = lesson.folder() {
            let dir = self.runner.dir.canonicalize()?;
            let is_nested = dir.starts_with(folder) || folder.starts_with(dir.join("run"));
            ensure!(
                !is_nested,
                "the lesson's folder {} and --dir overlap; move one of them",
                folder.display()
            );
        }
        lesson.require_programs(&crate::learn::image::search_path())?;
        eprintln!("Setting up {}…", lesson.name());
        self.progress.running = Some(Attempt { id: lesson.id.clone(), ..Attempt::default() });
        self.write_progress_file()?;
        let images = async {
            if lesson.settings.node_count() == 0 { Ok(()) } else { self.images.ensure().await }
        };
        let (lab, images) = tokio::join!(self.runner.replace_lab(lesson), images);
        lab.and(images)?;
        self.runner.set_up(lesson).await?;
        self.progress.require_running_lesson()?.boot = Some(progress::current_boot_id());
        self.write_progress_file()
    }

    fn show_next_hint(&mut self) -> anyhow::Result<()> {
        self.lock_and_reload_progress()?;
        let lesson = self.load_lesson(None)?;
        let attempt = self.progress.require_running_lesson()?;
        attempt.hints = lesson.hints.len().min(attempt.hints.saturating_add(1));
        show::print_hints(&lesson, attempt.hints, &self.runner);
        self.write_progress_file()
    }

    async fn check_learners_solution(&mut self, timeout: Duration) -> anyhow::Result<ExitCode> {
        self.lock_and_reload_progress()?;
        self.require_running_lab()?;
        let lesson = self.load_lesson(None)?;
        let report = self.runner.run_check(&lesson, timeout).await?;
        if !report.text.is_empty() {
            say!("{}\n", report.text);
        }
        if !report.status.success() {
            say!(
                "Not solved yet. `skiff learn hint` shows a hint. `skiff learn reset` begins \
                 the lesson again, which erases the volumes."
            );
            return Ok(ExitCode::FAILURE);
        }
        self.progress.mark_running_lesson_finished();
        self.write_progress_file()?;
        show::print_solved_summary(
            &lesson,
            self.next_unfinished_lesson().unwrap_or_default().as_ref(),
            &self.runner,
        );
        Ok(ExitCode::SUCCESS)
    }

    async fn apply_solution(&mut self) -> anyhow::Result<ExitCode> {
        self.lock_and_reload_progress()?;
        self.require_running_lab()?;
        let lesson = self.load_lesson(None)?;
        show::print_solution(&lesson, &self.runner);
        if self.runner.run_check(&lesson, Duration::ZERO).await?.status.success() {
            say!("\nThe task is solved already, so nothing is applied.\n");
        } else {
            self.progress.require_running_lesson()?.is_solution_applied = true;
            self.write_progress_file()?;
            let outcome = self
                .runner
                .run_script(&lesson, SOLUTION_SCRIPT)
                .await?
                .require_success(SOLUTION_SCRIPT);
            say!(
                "\n{}\n",
                outcome.context(
                    "cannot apply the solution; if your changes are in the way, run \
                     `skiff learn reset`, which erases the lab's volumes"
                )?
            );
        }
        self.check_learners_solution(CHECK_TIMEOUT_AFTER_SOLUTION).await
    }

    async fn stop_lesson(&mut self, purge: bool) -> anyhow::Result<()> {
        self.lock_and_reload_progress()?;
        let dir = &self.runner.dir;
        if self.lock.is_none() {
            say!("No lesson has run in {}.", dir.display());
            return Ok(());
        }
        self.runner.remove_lab().await?;
        self.progress.running = None;
        self.write_progress_file()?;
        if !purge {
            say!("The lab is removed. Your progress and files stay in {}.", dir.display());
            return Ok(());
        }
        self.images.remove().await?;
        for name in ["work", "bin", "fallback", progress::PROGRESS_FILE] {
            skiff_util::files::remove_tree(&dir.join(name))?;
        }
        skiff_util::files::data_dir::remove_if_empty(dir)?;
        say!("The lab, your progress and files, and the lessons' unused images are removed.");
        Ok(())
    }

    async fn test_lessons(&mut self, names: &[String]) -> anyhow::Result<()> {
        let lessons = names.iter().map(|name| find_lesson_to_run(name));
        let lessons = lessons.collect::<anyhow::Result<Vec<_>>>()?;
        self.init_and_lock_learn_dir()?;
        ensure!(
            self.require_running_lab().is_err(),
            "a lesson is running; end it with `skiff learn stop`, which erases its volumes, or \
             use another --dir"
        );
        let mut failed = Vec::new();
        for lesson in &lessons {
            let begun = Instant::now();
            match self.test_lesson(lesson).await {
                Ok(()) => say!("ok      {} ({:.1}s)", lesson.name(), begun.elapsed().as_secs_f64()),
                Err(error) => {
                    say!("FAILED  {}: {error:#}", lesson.name());
                    failed.push(lesson.name());
                }
            }
        }
        self.runner.remove_lab().await?;
        self.progress.running = None;
        self.write_progress_file()?;
        ensure!(failed.is_empty(), "these lessons fail their test: {}", failed.join(", "));
        Ok(())
    }

    async fn test_lesson(&mut self, lesson: &Lesson) -> anyhow::Result<()> {
        self.set_up_lesson(lesson).await?;
        let runner = &self.runner;
        let expect_check_to_fail = async |state: &str| {
            let report = runner.run_check(lesson, Duration::ZERO).await?;
            ensure!(
                !report.status.success(),
                "the check passes {state}, but it must fail until the task is solved; make the \
                 lesson's check.sh stricter"
            );
            let goal = report.text.lines().find(|line| line.starts_with('✗'));
            say!("        {state}: {}", goal.unwrap_or("not solved"));
            Ok(())
        };
        expect_check_to_fail("at the start").await?;
        if lesson.has_nonempty_file(NEAR_MISS_SCRIPT) {
            runner.run_script(lesson, NEAR_MISS_SCRIPT).await?.require_success(NEAR_MISS_SCRIPT)?;
            expect_check_to_fail("after the near miss").await?;
        }
        runner.run_script(lesson, SOLUTION_SCRIPT).await?.require_success(SOLUTION_SCRIPT)?;
        runner
            .run_check(lesson, CHECK_TIMEOUT_AFTER_SOLUTION)
            .await?
            .require_success("the check after the solution")
            .map(drop)
    }

    /// Loads the lesson `wanted`, or the running lesson if `wanted` is `None`. The files are read
    /// every time, so a teacher's edits take effect immediately.
    fn load_lesson(&mut self, wanted: Option<String>) -> anyhow::Result<Lesson> {
        if let Some(wanted) = wanted {
            return catalog::find_lesson(&wanted);
        }
        let id = self.progress.require_running_lesson()?.id.clone();
        // If a lesson is not built in, its id is the path of its folder. That folder may be gone,
        // for example because it was on a memory stick. In that case, use the copy that was made
        // when the lesson was set up.
        if id.starts_with('/') && !Path::new(&id).exists() && self.runner.lesson_copy_dir().exists()
        {
            return Ok(Lesson { id, ..catalog::read_lesson(&self.runner.lesson_copy_dir())? });
        }
        catalog::find_lesson(&id)
    }

    /// Returns the first unfinished lesson, searching from the running lesson onwards. Returns
    /// `None` if all lessons are finished.
    fn next_unfinished_lesson(&self) -> anyhow::Result<Option<Lesson>> {
        let running = self.progress.running.as_ref().map_or("", |attempt| &attempt.id);
        if running.starts_with('/') {
            // The running lesson was loaded from a folder. Never pick a neighbouring folder as the
            // next lesson automatically. That folder may belong to a stranger, for example in /tmp,
            // and a lesson's scripts run as root.
            ensure!(
                !self.progress.finished.contains_key(running),
                "this lesson is finished; name the next lesson or its folder"
            );
            return catalog::find_lesson(running).map(Some);
        }
        let mut lessons = catalog::built_in_lessons()?;
        let running_index = lessons.iter().position(|lesson| lesson.id == running);
        lessons.rotate_left(running_index.unwrap_or(0));
        Ok(lessons.into_iter().find(|lesson| !self.progress.finished.contains_key(&lesson.id)))
    }

    fn require_running_lab(&mut self) -> anyhow::Result<()> {
        let boot = self.progress.require_running_lesson()?.boot.as_ref();
        let boot = boot.context(
            "the lesson's set-up did not finish; `skiff learn reset` repeats the set-up, and \
             erases the lab's volumes",
        )?;
        let is_up =
            *boot == progress::current_boot_id() && self.runner.lab_dir().join("lab.json").exists();
        ensure!(
            is_up,
            "the lesson's lab is gone; `skiff learn reset` makes a new one, and erases the old \
             volumes"
        );
        Ok(())
    }

    fn init_and_lock_learn_dir(&mut self) -> anyhow::Result<()> {
        require_root()?;
        progress::claim_dir(&self.runner.dir)?;
        self.lock_and_reload_progress()
    }

    fn lock_and_reload_progress(&mut self) -> anyhow::Result<()> {
        require_root()?;
        if self.lock.is_none() {
            self.lock = progress::lock_dir(&self.runner.dir)?;
            self.progress = Progress::read(&self.runner.dir)?;
        }
        Ok(())
    }

    fn write_progress_file(&self) -> anyhow::Result<()> {
        self.progress.save(&self.runner.dir)
    }
}

/// Finds the lesson to run. Prints a note if a built-in lesson hides a teacher's folder of the same
/// name.
fn find_lesson_to_run(wanted: &str) -> anyhow::Result<Lesson> {
    let lesson = catalog::find_lesson(wanted)?;
    if lesson.folder().is_none() && Path::new(wanted).join(PAGE_FILE).exists() {
        eprintln!(
            "Taking the built-in lesson {}. To use the folder of the same name, write ./{wanted}",
            lesson.id
        );
    }
    Ok(lesson)
}

fn require_root() -> anyhow::Result<()> {
    ensure!(
        skiff_util::advice::is_root(),
        "this command needs root, because a lesson's lab belongs to root; run `{}`",
        skiff_util::advice::repeat_with_sudo(&[])
    );
    Ok(())
}
