//! `load`: puts the records of dumps and backups, many at a time.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::{Args, value_parser};
use flotilla_client::auth::{self, AuthMode};
use flotilla_client::limits::{REVISIONS, VALUE_BYTES_MAX, check_key};
use flotilla_client::mq::jobs::outside_job;
use flotilla_client::mq::restored::outdate_broker_set;
use flotilla_client::{Client, Credentials, Error, Expected, KvError, KvResult, Op};
use futures::future::LocalBoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use indicatif::ProgressBar;
use serde_json::json;

use super::bookmark::{Bookmark, Position};
use super::format::{Line, Range};
use super::reader::{Reader, wrong_line};
use super::secrets::{CURRENT_KEY, Secrets};
use super::whole::users;
use super::{jobs, numbers};
use crate::common::{Common, at_least_one};
use crate::data::{Context, sequence_number};
use crate::failure::{Failure, print_note};
use crate::files::{STDIO, regular};
use crate::progress;

pub const HELP: &str = "\
Each line is an object with `key` or `key_b64`, and `value` or `value_b64`. A field that kv
never prints is an error. Files may be in UTF-8 or UTF-16.
Records with the same key are written in the order of
their lines. After the first error, no further line is started, and earlier lines may or may not
have been written. You can always load again.

All files are checked before anything is written: their syntax, the sizes of keys and values, the
checksums of a dump (`kv dump --file`), and whether the stores have the keys of encrypted secrets.
A pipe is checked while it is loaded.

After a dump from `kv dump --file` is loaded, revisions, and so fencing tokens, continue above those
in the dump, and above the present time in microseconds.
Locks and other records with a session or a time to live are skipped, and no sequence moves
backwards. Plain lines overwrite sequences like any other record. While roles are on, the users and
their mode are not loaded.

Examples:
  kv load dump.jsonl
  kv load --check dump.jsonl
  zcat dump.jsonl.gz | kv load -";

/// No further put starts while the values in flight have this size.
const BYTES_IN_FLIGHT_MAX: usize = 32 << 20;

#[derive(Args, Debug)]
pub struct Load {
    /// Files of JSON lines; `-` is standard input
    #[arg(required = true, value_name = "FILE", value_parser = crate::files::local_path())]
    files: Vec<PathBuf>,
    /// The maximum number of puts in flight
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = at_least_one)]
    in_flight: usize,
    /// Continue an interrupted load of these files into this cluster, from .FILE.progress
    #[arg(long)]
    resume: bool,
    /// Only check that each file is a complete dump from `kv dump --file`. This needs no cluster
    #[arg(long, conflicts_with_all = ["resume", "records_only"])]
    check: bool,
    /// Load a dump as plain records. This accepts a damaged dump, and does not preserve fencing
    /// tokens
    #[arg(long)]
    records_only: bool,
    /// Raise the revisions to at least this much above those in the dump. This is needed only if
    /// they were ahead of the time in microseconds
    #[arg(long, value_name = "N", default_value_t = 0, conflicts_with = "records_only")]
    bump_revision: u64,
    /// Move each sequence of a dump ahead by this much, past the numbers that were taken after the
    /// dump was made. By default, a sequence that is absent or behind the dump moves by 1000000,
    /// plus 1000 for each second of the dump's age; by 0 for a dump of a version before 0.4
    #[arg(long, value_name = "N", conflicts_with = "records_only",
          value_parser = value_parser!(i64).range(0..))]
    skip_sequences: Option<i64>,
    /// Do not check the stores' key files, and leave out the record that names the current secrets
    /// key. Secrets under a missing key must then be set again
    #[arg(long)]
    without_secrets_key: bool,
}

impl Load {
    pub async fn run(&self, cx: &mut Context<'_>) -> Result<(), Failure> {
        let json = cx.common.json;
        let (records, secrets) = self.check_files(json).await?;
        if self.check {
            return cx
                .out
                .result(&json!({ "checked": records }), &format!("complete: {records} records"));
        }
        let client = cx.client().await?;
        secrets.check(&client, cx.common).await.map_err(|failure| match failure {
            Failure::Refused { kind, message } => {
                Failure::Refused { kind, message: format!("{message}; nothing was loaded") }
            }
            other => other,
        })?;
        let mut target =
            vec![json!(client.cluster_id()), json!(self.records_only), json!(self.bump_revision)];
        // Only when it is set, so that a load of version 0.2 can be resumed.
        target.extend((self.skip() > 0).then(|| json!(self.skip())));
        let target = json!(target);
        let bookmark = Bookmark::new(&self.files, &target);
        let position = match (&bookmark, self.resume) {
            (Some(bookmark), true) => bookmark.read()?,
            (None, true) => return Err(Failure::Usage("--resume needs regular files".to_owned())),
            _ => Position::default(),
        };
        let mut loader = Loader {
            args: self,
            client: &client,
            bar: self.bar(json, "loading"),
            bookmark,
            position,
            puts: FuturesUnordered::new(),
            bytes_in_flight: 0,
            unconfirmed: HashMap::new(),
            loaded: 0,
            ephemeral: 0,
            edited: 0,
            has_plain_lines: false,
            in_backup: false,
            is_foreign: false,
            has_sequences: false,
            margin: 0,
            outdates_masters: false,
            keeps_users: None,
            common: cx.common,
        };
        let result = loader.run().await;
        let Loader { loaded, ephemeral, edited, has_plain_lines, position, .. } = loader;
        // Programs find the position in the error message.
        if result.is_err() && !json {
            let resumable = matches!(result, Err(Failure::Client(_))) && loader.bookmark.is_some();
            let hint = if resumable { "; go on with --resume" } else { "" };
            eprintln!("kv: {loaded} records were loaded before the error{hint}");
        }
        result?;
        if position == Position::default() {
            print_note(json, "the input is empty, which a dump from `kv dump --file` never is");
        }
        if has_plain_lines && self.bump_revision > 0 {
            let note = "--bump-revision has no effect on plain lines: it needs a dump from \
                        `kv dump --file`";
            print_note(json, note);
        }
        if loader.has_sequences && self.skip() == 0 {
            let note = "sequences may repeat the numbers that were taken after the dump: move them \
                        ahead with `kv seq skip --by N`";
            print_note(json, note);
        }
        if edited > 0 {
            let note = format!(
                "in {edited} lines text and base64 differ, and base64 was loaded: to edit a dump, remove key_b64 and value_b64"
            );
            print_note(json, &note);
        }
        if ephemeral > 0 {
            print_note(
                json,
                &format!("{ephemeral} records of sessions or with a time to live are left out"),
            );
        }
        cx.out.result(&json!({ "loaded": loaded }), &format!("loaded {loaded} records"))
    }

    fn skip(&self) -> i64 {
        self.skip_sequences.unwrap_or(0)
    }

    fn bar(&self, hidden: bool, doing: &'static str) -> ProgressBar {
        let bytes = self.files.iter().map(|path| Some(regular(path)?.len())).sum();
        progress::bar(bytes, hidden).with_message(doing)
    }

    /// Checks the files that can be read twice. Returns how many records they have, and their secrets.
    async fn check_files(&self, json: bool) -> Result<(u64, Secrets), Failure> {
        let (bar, mut records, mut secrets) = (self.bar(json, "checking"), 0, Secrets::default());
        // A file that is missing, or is a directory, fails when it is read.
        let is_pipe = |path: &Path| {
            path == Path::new(STDIO)
                || path.metadata().is_ok_and(|is| !is.is_file() && !is.is_dir())
        };
        for path in self.files.iter().filter(|path| self.check || !is_pipe(path)) {
            let (mut lines, mut in_backup) = (Reader::start(path, !self.records_only, &bar), false);
            while let Some(read) = lines.next().await {
                let (number, line) = match read {
                    // The lines before the damage are what such a load is for.
                    Err(_) if self.records_only && in_backup => break,
                    read => read?,
                };
                in_backup |= matches!(line, Line::Header(_));
                if self.check && !in_backup {
                    break;
                }
                let checked = self.check_line(&line, in_backup, &mut secrets);
                checked.map_err(|why| wrong_line(path, number, &why))?;
                records += u64::from(matches!(line, Line::Record { .. }));
            }
            if self.check && !in_backup {
                let path = path.display();
                return Err(Failure::Usage(format!(
                    "{path}: no dump with checksums; `kv dump --file` writes one"
                )));
            }
        }
        bar.finish_and_clear();
        Ok((records, secrets))
    }

    /// The error says why no cluster would take the line. `secrets` gets what only a cluster can check.
    fn check_line(
        &self,
        line: &Line,
        in_backup: bool,
        secrets: &mut Secrets,
    ) -> Result<(), String> {
        match line {
            Line::Record { .. } if !in_backup && self.skip() > 0 => {
                return Err(
                    "--skip-sequences needs a dump from `kv dump --file`: load plain lines \
                            without it, and then run `kv seq skip --by N`"
                        .to_owned(),
                );
            }
            Line::Record { key, value, ephemeral: false, .. } => {
                check_key("key", key)?;
                if value.len() > VALUE_BYTES_MAX {
                    return Err(format!("value: {} bytes, at most {VALUE_BYTES_MAX}", value.len()));
                }
                let next = sequence_number(key, value).filter(|_| in_backup);
                if next.is_some_and(|next| next.checked_add(self.skip()).is_none()) {
                    return Err(format!("--skip-sequences: this sequence would pass {}", i64::MAX));
                }
                if !self.without_secrets_key {
                    secrets.note(key, value);
                }
            }
            Line::Range(range) if !self.records_only => {
                let revision = range.revision.saturating_add(self.bump_revision);
                if revision > REVISIONS.end().unsigned_abs() {
                    return Err(format!("revision: {revision}, at most {}", REVISIONS.end()));
                }
            }
            _ => {}
        }
        Ok(())
    }
}

struct Loader<'a> {
    args: &'a Load,
    client: &'a Client,
    bar: ProgressBar,
    bookmark: Option<Bookmark>,
    /// All lines before it are started.
    position: Position,
    puts: FuturesUnordered<LocalBoxFuture<'a, (Bytes, Result<(), Error>)>>,
    /// The size of the values of `unconfirmed`.
    bytes_in_flight: usize,
    /// The keys of the puts that are in flight or have failed, with their lines and value sizes.
    unconfirmed: HashMap<Bytes, (Position, usize)>,
    loaded: u64,
    ephemeral: u64,
    edited: u64,
    has_plain_lines: bool,
    in_backup: bool,
    /// The file is a backup of another cluster.
    is_foreign: bool,
    /// Some sequence has got no default margin.
    has_sequences: bool,
    /// The default margin for the sequences of the file.
    margin: i64,
    /// A dump of a version before 0.4 is loaded unchanged.
    outdates_masters: bool,
    /// Known from the first record of the users on.
    keeps_users: Option<bool>,
    common: &'a Common,
}

impl Loader<'_> {
    /// Puts in flight are awaited also after an error.
    async fn run(&mut self) -> Result<(), Failure> {
        let mut result = self.start_all().await;
        while !self.puts.is_empty() {
            result = result.and(self.finish_one().await);
        }
        self.bar.finish_and_clear();
        match (&result, &self.bookmark) {
            (Err(Failure::Client(_)), _) => self.save(),
            (_, Some(bookmark)) => bookmark.remove(),
            _ => {}
        }
        result
    }

    async fn start_all(&mut self) -> Result<(), Failure> {
        for (file, path) in self.args.files.iter().enumerate() {
            let mut lines = Reader::start(path, !self.args.records_only, &self.bar);
            let is_unchecked = regular(path).is_none();
            (self.in_backup, self.is_foreign, self.margin) = (false, false, 0);
            loop {
                tokio::select! {
                    done = self.finish_one(), if !self.puts.is_empty() => done?,
                    line = lines.next() => match line.transpose()? {
                        Some((_, Line::Header(header))) => {
                            self.in_backup = !self.args.records_only;
                            self.is_foreign = header.cluster != self.client.cluster_id();
                            self.outdates_masters = header.unix_ms.is_some();
                            let is_default = self.in_backup && self.args.skip_sequences.is_none();
                            let age = header.unix_ms.filter(|_| is_default).map(numbers::age);
                            self.margin = age.map_or(0, numbers::sequence_margin);
                        }
                        Some((number, _)) if (file, number) < self.position => {}
                        Some((number, line)) => {
                            self.position = (file, number);
                            if is_unchecked {
                                self.check(&line).await?;
                            }
                            self.start(line).await?;
                            self.position = (file, number + 1);
                        }
                        None => break,
                    },
                }
            }
        }
        Ok(())
    }

    /// Checks a line of a pipe, which [`Load::check_files`] has not seen.
    async fn check(&self, line: &Line) -> Result<(), Failure> {
        let ((file, number), mut secrets) = (self.position, Secrets::default());
        let checked = self.args.check_line(line, self.in_backup, &mut secrets);
        checked.map_err(|why| wrong_line(&self.args.files[file], number, &why))?;
        secrets.check(self.client, self.common).await
    }

    /// Whether the cluster has roles on. A load must not turn them off, or bring back a removed token.
    async fn keeps_users(&mut self) -> Result<bool, Failure> {
        if let Some(known) = self.keeps_users {
            return Ok(known);
        }
        let keeps = Credentials::process_default().has_tls()
            && self.client.auth().whoami().await?.mode() == AuthMode::On;
        if keeps {
            let note = "roles are on, so the users of the input are left out: to load them, run \
                        `kv auth mode off` first";
            print_note(self.common.json, note);
        }
        Ok(*self.keeps_users.insert(keeps))
    }

    async fn start(&mut self, line: Line) -> Result<(), Failure> {
        if matches!(&line, Line::Record { key, .. } if key.starts_with(auth::PREFIX.as_bytes()))
            && self.keeps_users().await?
        {
            return Ok(());
        }
        match line {
            Line::Record { key, .. } if self.args.without_secrets_key && key == CURRENT_KEY => {}
            Line::Record { ephemeral: true, .. } => self.ephemeral += 1,
            Line::Record { key, mut value, edited, edited_dump, .. } => {
                if edited_dump {
                    self.check_edited(&key, &value).await?;
                }
                let json = self.common.json;
                if users::turns_roles_on(&key, &value) && !Credentials::process_default().has_tls()
                {
                    let note = "roles are on in the input, but they need TLS: everybody can read \
                                and change the loaded records; see docs/guides/security.md";
                    print_note(json, note);
                }
                if let Some(job) = outside_job(&key, &value).filter(|_| self.is_foreign) {
                    jobs::pause(self.client, &job, json).await.map_err(Error::from)?;
                }
                if self.in_backup && self.outdates_masters {
                    outdate_broker_set(&key, &mut value);
                }
                let is_sequence = numbers::sequence(&key, &value).is_some();
                let margin = if is_sequence { self.margin } else { 0 };
                self.has_sequences |= is_sequence && margin == 0;
                self.edited += u64::from(edited);
                self.has_plain_lines |= !self.in_backup;
                while self.puts.len() >= self.args.in_flight
                    || self.bytes_in_flight >= BYTES_IN_FLIGHT_MAX
                    || self.unconfirmed.contains_key(&key)
                {
                    self.finish_one().await?;
                }
                self.bytes_in_flight += value.len();
                self.unconfirmed.insert(key.clone(), (self.position, value.len()));
                let (client, in_backup, skip) = (self.client, self.in_backup, self.args.skip());
                self.puts.push(Box::pin(async move {
                    let result = match in_backup {
                        true => restore(client, key.clone(), value, skip, margin)
                            .await
                            .map_err(Error::from),
                        false => put(client, &key, value, json).await,
                    };
                    (key, result)
                }));
            }
            Line::Range(range) if !self.args.records_only => self.raise(range).await?,
            _ => {}
        }
        Ok(())
    }

    /// Whoever has changed only the text of a line does not expect the original record to be written.
    async fn check_edited(&self, key: &Bytes, value: &Bytes) -> Result<(), Failure> {
        match self.client.get(key.clone()).await {
            Ok(got) if got.value.as_ref().is_some_and(|live| live != value) => {
                let why = format!(
                    "text and base64 differ, and the line would overwrite '{}' with the unedited \
                     record: remove the base64 with `jq -c 'del(.key_b64, .value_b64)'`",
                    key.escape_ascii()
                );
                Err(wrong_line(&self.args.files[self.position.0], self.position.1, &why))
            }
            // A load needs no grant for reading.
            Err(error) if !error.is_denied() => Err(self.failed_at(self.position, error)),
            _ => Ok(()),
        }
    }

    /// Before the range's records, so that none gets a revision that somebody knows from the old cluster.
    async fn raise(&mut self, range: Range) -> Result<(), Failure> {
        while !self.puts.is_empty() {
            self.finish_one().await?;
        }
        let revision =
            range.revision.saturating_add(self.args.bump_revision).max(numbers::now_us());
        self.client.raise_revision(range.keys, revision).await.map_err(|error| {
            let doing = "raising revisions (--records-only does without)";
            self.failed_at(self.position, Error::from(error).with_context(doing))
        })
    }

    /// Dropping the future loses nothing.
    async fn finish_one(&mut self) -> Result<(), Failure> {
        let Some((key, result)) = self.puts.next().await else { return Ok(()) };
        let (position, bytes) = self.unconfirmed[&key];
        result.map_err(|error| self.failed_at(position, error))?;
        self.bytes_in_flight -= bytes;
        self.unconfirmed.remove(&key);
        self.loaded += 1;
        if self.bookmark.as_ref().is_some_and(Bookmark::is_due) {
            self.save();
        }
        Ok(())
    }

    fn save(&mut self) {
        if let Some(bookmark) = &mut self.bookmark {
            let first = self.unconfirmed.values().map(|(position, _)| *position).min();
            bookmark.save(first.unwrap_or(self.position));
        }
    }

    fn failed_at(&self, (file, line): Position, error: Error) -> Failure {
        error.with_context(&format!("{}:{line}", self.args.files[file].display())).into()
    }
}

/// Puts the record of a plain line.
async fn put(client: &Client, key: &Bytes, value: Bytes, json: bool) -> Result<(), Error> {
    let written = client.put(key.clone(), value).await?;
    numbers::keep_key_order(client, key, written.revision, json).await
}

/// Puts a record of a backup: by a transaction, which outlasts a store's death. A sequence only grows.
/// It reaches at least its value plus `skip`. If it was below that, it also gets `margin`.
async fn restore(
    client: &Client,
    key: Bytes,
    value: Bytes,
    skip: i64,
    margin: i64,
) -> KvResult<()> {
    let Some(next) = sequence_number(&key, &value).map(|next| next.saturating_add(skip)) else {
        return client.txn(Op::put(key, value)).await.map(drop);
    };
    let moved = next.saturating_add(margin).to_string();
    let (value, mut revision) = (if (skip, margin) == (0, 0) { value } else { moved.into() }, 0);
    loop {
        match client.put_if(key.clone(), value.clone(), Expected::Revision(revision)).await {
            Err(KvError::Conflict { current, .. }) => match current {
                Some(record) if sequence_number(&key, &record.value) >= Some(next) => return Ok(()),
                lower => revision = lower.map_or(0, |record| record.mod_revision),
            },
            other => return other.map(drop),
        }
    }
}
