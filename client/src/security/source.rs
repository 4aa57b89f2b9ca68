//! Where a client's credentials come from, and what was last read there.

use std::path::PathBuf;

use parking_lot::Mutex;
use tonic::codegen::http::HeaderValue;

use super::pem::{self, Pem};

#[derive(Clone)]
pub(super) struct Source {
    pub(super) location: Location,
    pub(super) token: Option<Token>,
    pub(super) node_name: String,
}

#[derive(Clone)]
pub(super) enum Location {
    Directory(PathBuf),
    CaFile(PathBuf),
}

#[derive(Clone)]
pub(super) enum Token {
    Text(String),
    File(PathBuf),
}

/// The contents of the files, with the token as the value of the header `authorization`.
pub(super) type Contents = (Pem, Option<HeaderValue>);

pub(super) struct Watched {
    pub(super) source: Source,
    /// The contents that are in use.
    pub(super) contents: Mutex<Contents>,
}

impl Source {
    pub(super) fn read(&self) -> Result<Contents, String> {
        let pem = match &self.location {
            Location::Directory(dir) => Pem::read_dir(dir)?,
            Location::CaFile(file) => Pem::read_ca(file)?,
        };
        let authorization = match &self.token {
            None => None,
            Some(Token::Text(token)) => Some(bearer(token.as_bytes())?),
            Some(Token::File(path)) => Some(
                bearer(&pem::read(path)?).map_err(|why| format!("{}: {why}", path.display()))?,
            ),
        };
        Ok((pem, authorization))
    }
}

/// The error never contains the token.
fn bearer(token: &[u8]) -> Result<HeaderValue, String> {
    const TOKEN_BYTES_MAX: usize = 1024;
    let token = token.trim_ascii();
    if !(1..=TOKEN_BYTES_MAX).contains(&token.len()) || !token.iter().all(u8::is_ascii_graphic) {
        return Err(format!("a token is one word of 1 to {TOKEN_BYTES_MAX} ASCII characters"));
    }
    let mut value =
        HeaderValue::from_bytes(&[b"Bearer ", token].concat()).map_err(|e| e.to_string())?;
    value.set_sensitive(true);
    Ok(value)
}
