//! A blocking HTTP client. Each request has its own connection, and every status is a response.

use crate::Error;
use std::io::{BufRead, BufReader};
use std::time::Duration;
use ureq::Agent;

const GET_MAX: Duration = Duration::from_secs(10);

fn agent(limit: Duration) -> Agent {
    let config = Agent::config_builder()
        .proxy(None)
        .http_status_as_error(false)
        .max_redirects(0)
        .timeout_global(Some(limit));
    config.build().into()
}

/// The value of the metric `name`, if the server at `address` answers and has it.
#[must_use]
pub fn metric(address: &str, name: &str) -> Option<f64> {
    let (_, page) = get(address, "/metrics").ok()?;
    page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// The status and the body of `GET http://{address}{path}`. Waits up to 10 seconds.
pub fn get(address: &str, path: &str) -> Result<(u16, String), Error> {
    get_within(address, path, GET_MAX)
}

/// Like [`get`], with another time limit.
pub fn get_within(address: &str, path: &str, limit: Duration) -> Result<(u16, String), Error> {
    let url = format!("http://{address}{path}");
    let what = format!("GET {url}");
    let request = agent(limit).get(url).header("Connection", "close");
    let response = request.call().map_err(Error::about(&what))?;
    let status = response.status().as_u16();
    let body = std::io::read_to_string(response.into_body().into_reader());
    Ok((status, body.map_err(Error::about(&what))?))
}

/// The status of a POST request, and its response body as a stream. `limit` includes reading the
/// body. Dropping the stream closes the connection.
pub fn post(
    address: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
    limit: Duration,
) -> Result<(u16, impl BufRead + use<>), Error> {
    let url = format!("http://{address}{path}");
    let mut request = agent(limit).post(&url).header("Connection", "close");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let response = request.send(body).map_err(Error::about(format!("POST {url}")))?;
    Ok((response.status().as_u16(), BufReader::new(response.into_body().into_reader())))
}
