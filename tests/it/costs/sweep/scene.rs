//! Reads `scenes.txt`, whose head explains the notation, and makes requests of its lines.

use shoal_testkit::notation::{fits, words};

use super::example::{Words, only};
use super::lines_of;

pub struct Scene {
    pub title: String,
    preparation: String,
    requests: String,
}

/// Those whose titles match a pattern in SHOAL_SWEEP_ONLY, if that is set.
pub fn chosen() -> Vec<Scene> {
    let mut scenes = Vec::from_iter(lines_of("scenes.txt").iter().map(|line| Scene::parse(line)));
    scenes.retain(|scene| only().iter().any(|one| fits(one.as_bytes(), scene.title.as_bytes())));
    scenes
}

impl Scene {
    fn parse(line: &str) -> Scene {
        let (title, rest) = line.split_once(": ").expect(line);
        let (preparation, requests) = rest.split_once("=> ").expect(line);
        Scene { title: title.into(), preparation: preparation.trim().into(), requests: requests.into() }
    }

    pub fn preparation(&self, client: usize) -> Vec<Words> {
        pipeline(&self.preparation, client)
    }

    /// The pipeline of each of the client's connections.
    pub fn pipelines(&self, client: usize) -> Vec<Vec<Words>> {
        self.requests.split(" | ").map(|text| pipeline(text, client)).collect()
    }
}

fn pipeline(text: &str, client: usize) -> Vec<Words> {
    let text = text.replace('#', &client.to_string());
    let requests = |step: &str| {
        let (count, step) = repetition(step).unwrap_or((1, step));
        Vec::from_iter((0..count).map(|turn| request(step, turn)))
    };
    text.split(" ; ").filter(|step| !step.is_empty()).flat_map(requests).collect()
}

fn request(step: &str, turn: usize) -> Words {
    let arguments = |word: Vec<u8>| {
        let word = String::from_utf8(word).expect(step);
        let Some((count, group)) = repetition(&word) else { return vec![argument(&word, turn)] };
        (0..count).flat_map(|turn| group.split(',').map(move |word| argument(word, turn))).collect()
    };
    words(step).expect(step).into_iter().flat_map(arguments).collect()
}

fn argument(word: &str, turn: usize) -> Vec<u8> {
    match word.strip_prefix('$').and_then(|bytes| bytes.parse().ok()) {
        Some(bytes) => std::iter::repeat_with(|| fastrand::alphanumeric() as u8).take(bytes).collect(),
        None => word.replace('%', &turn.to_string()).into_bytes(),
    }
}

/// The count and the rest of a text such as `9*rest`.
fn repetition(text: &str) -> Option<(usize, &str)> {
    let (count, rest) = text.split_once('*')?;
    Some((count.parse().ok()?, rest))
}

#[test]
fn a_scene_repeats_requests_and_arguments_for_its_client() {
    let scene = Scene::parse("a title: 2* SET k#.% 1 => BRPOP q# 0 | MSET 2*k%,# ; KEYS k*");
    let shown =
        |all: &[Words]| Vec::from_iter(all.iter().map(|words| words.join(&b' ').escape_ascii().to_string()));
    assert_eq!(shown(&scene.preparation(7)), ["SET k7.0 1", "SET k7.1 1"]);
    assert_eq!(
        Vec::from_iter(scene.pipelines(7).iter().map(|all| shown(all))),
        [&["BRPOP q7 0"][..], &["MSET k0 7 k1 7", "KEYS k*"]]
    );
    assert_eq!(argument("$20", 0).len(), 20);
}
