//! What the simulated region decides for each call on a key.

use bytes::Bytes;
use holdfast_client::fingerprint::{Request, fingerprint_v1, partial_fingerprint};
use holdfast_client::http::Rules;
use holdfast_client::keys::IdempotencyKey;
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::session_answer::Answer;
use holdfast_client::proto::v1::session_call::Call;

use super::{EXPIRES_UNIX_MS, Key, World};

impl World {
    fn epoch(&self) -> Option<v1::Epoch> {
        let leader = self.topology.leaders.first().copied().unwrap_or_default();
        Some(v1::Epoch { home: "eu".to_owned(), partition: 0, epoch: 3, position: self.position, leader })
    }

    /// Executes a call.
    pub(super) fn apply(&mut self, call: Call) -> Answer {
        let epoch = self.epoch();
        match call {
            Call::Reserve(request) => {
                Answer::Reserve(v1::ReserveResponse { outcome: Some(self.reserve(&request)), epoch })
            }
            Call::Complete(request) => {
                let mut recorded = v1::Recorded::Answer;
                if let Some(key) = self.keys.get_mut(&request.key) {
                    key.held = false;
                    match &key.envelope {
                        None => key.envelope = request.envelope,
                        Some(first) if Some(first) == request.envelope.as_ref() => recorded = v1::Recorded::Repeated,
                        Some(_) => recorded = v1::Recorded::Late,
                    }
                }
                let completed = v1::Completed { recorded: recorded.into(), expires_at_unix_ms: EXPIRES_UNIX_MS };
                let outcome = Some(v1::complete_response::Outcome::Completed(completed));
                Answer::Complete(v1::CompleteResponse { outcome, epoch })
            }
            Call::End(request) => Answer::End(v1::EndResponse { outcome: Some(self.end(&request)), epoch }),
            Call::Withdraw(request) => {
                let key = self.keys.get(&request.key);
                let completed = key.is_some_and(|key| key.envelope.is_some());
                if key.is_some_and(|key| key.held && key.nonce == request.nonce) {
                    self.apply(Call::Release(v1::ReleaseRequest { key: request.key, ..Default::default() }));
                }
                Answer::Withdraw(v1::WithdrawResponse { completed, epoch })
            }
            Call::Release(request) => {
                self.releases += 1;
                if let Some(key) = self.keys.get_mut(&request.key) {
                    // A released key is new: the next request may be a different one.
                    (key.held, key.fingerprint) = (false, None);
                }
                let outcome = Some(v1::release_response::Outcome::Released(v1::Released {}));
                Answer::Release(v1::ReleaseResponse { outcome, epoch })
            }
            Call::Extend(request) => {
                // This region has no clock: the shortest lease lapses at once, and no other does.
                if let Some(key) = self.keys.get_mut(&request.key).filter(|_| request.lease_ms == 50) {
                    key.held = false;
                }
                let extended = v1::Extended { lease_ms: request.lease_ms };
                let outcome = Some(v1::extend_response::Outcome::Extended(extended));
                Answer::Extend(v1::ExtendResponse { outcome, epoch })
            }
            Call::Checkpoint(request) if self.checkpoints_left > 0 => {
                self.checkpoints_left -= 1;
                self.keys.entry(request.key).or_default().checkpoint = request.checkpoint;
                let outcome = Some(v1::checkpoint_response::Outcome::Checkpointed(v1::Checkpointed {}));
                Answer::Checkpoint(v1::CheckpointResponse { outcome, epoch })
            }
            Call::Checkpoint(_) => {
                let stale = v1::StaleToken { state: v1::KeyState::Released.into() };
                let outcome = Some(v1::checkpoint_response::Outcome::StaleToken(stale));
                Answer::Checkpoint(v1::CheckpointResponse { outcome, epoch })
            }
            Call::Lookup(_) => Answer::Lookup(v1::LookupResponse { record: None, epoch }),
            Call::Claim(request) if self.keys.get(&request.key).is_some_and(|key| key.envelope.is_some()) => {
                let not = v1::NotClaimable { state: v1::KeyState::Completed.into() };
                let outcome = Some(v1::claim_response::Outcome::NotClaimable(not));
                Answer::Claim(v1::ClaimResponse { outcome, epoch })
            }
            Call::Claim(request) => {
                let checkpoint = self.keys.get_mut(&request.key).and_then(|key| {
                    key.held = true;
                    key.checkpoint.clone()
                });
                let grant = Some(v1::Granted { checkpoint, ..self.grant(1, 2, false) });
                let fingerprint = request.worker.into_bytes().into();
                let claimed = v1::Claimed { grant, endpoint: "e".to_owned(), fingerprint_version: 0, fingerprint };
                let outcome = Some(v1::claim_response::Outcome::Claimed(claimed));
                Answer::Claim(v1::ClaimResponse { outcome, epoch })
            }
            Call::Peek(request) => Answer::Peek(v1::PeekResponse { outcome: Some(self.peek(&request)), epoch }),
            Call::Keep(_) => Answer::Keep(v1::KeepResponse { kept: true, acknowledge: false, epoch }),
            Call::Resolve(_) => Answer::Resolve(v1::ResolveResponse { outcome: None, epoch }),
        }
    }

    fn grant(&self, sequence: u64, attempt: u32, repeated: bool) -> v1::Granted {
        v1::Granted {
            token: format!("3.{sequence}.x"),
            fencing: Some(v1::FencingToken { epoch: 3, sequence }),
            start_within_ms: self.start_within_ms,
            finish_within_ms: self.finish_within_ms.unwrap_or(self.lease_ms),
            lease_ms: self.lease_ms,
            attempt,
            checkpoint: None,
            possible_duplicate: false,
            repeated,
            holds: false,
        }
    }

    fn peek(&self, request: &v1::ReserveRequest) -> v1::peek_response::Outcome {
        use v1::peek_response::Outcome;
        match self.keys.get(&request.key) {
            Some(Key { envelope: envelope @ Some(_), .. }) => {
                let fencing = Some(v1::FencingToken { epoch: 3, sequence: 1 });
                Outcome::Replay(v1::Replay { envelope: envelope.clone(), fencing, ..v1::Replay::default() })
            }
            Some(key) if key.held && key.nonce != request.nonce => Outcome::InUse(v1::InUse {}),
            key => Outcome::Unused(v1::Unused { confirmed: true, healthy: true, released: key.is_some() }),
        }
    }

    fn reserve(&mut self, request: &v1::ReserveRequest) -> v1::reserve_response::Outcome {
        use v1::reserve_response::Outcome;
        if let Some(said) = self.forced_outcomes.get(&request.key) {
            return said.clone();
        }
        if self.doubts && IdempotencyKey::parse(&request.key).is_ok_and(|key| key.mint_epoch() < 3) {
            return Outcome::InDoubt(v1::InDoubt { retry_after_ms: 500 });
        }
        let before = self.keys.get(&request.key);
        let (compared, fingerprint) = (before.and_then(|key| key.fingerprint.as_ref()), digest(request));
        if compared.is_some_and(|compared| Some(compared) != fingerprint.as_ref()) {
            return Outcome::Mismatch(v1::Mismatch {});
        }
        if let Some(envelope) = before.and_then(|key| key.envelope.clone()) {
            let expires_at_unix_ms = EXPIRES_UNIX_MS;
            return Outcome::Replay(v1::Replay {
                envelope: Some(envelope),
                expires_at_unix_ms,
                ..v1::Replay::default()
            });
        }
        if let Some(held) = before.filter(|key| key.held) {
            return match held.nonce == request.nonce {
                true => Outcome::Granted(self.grant(held.sequence, 1, true)),
                false => Outcome::InProgress(v1::InProgress { retry_after_ms: 40 }),
            };
        }
        let sequence = before.map_or(1, |key| key.sequence + 1);
        let checkpoint = before.and_then(|key| key.checkpoint.clone());
        let granted =
            v1::Granted { checkpoint: checkpoint.clone(), ..self.grant(sequence, self.earlier_attempts + 1, false) };
        let (nonce, is_repeatable) = (request.nonce.to_vec(), request.repeatable);
        let key = Key { nonce, sequence, held: true, envelope: None, fingerprint, checkpoint, is_repeatable };
        self.keys.insert(request.key.clone(), key);
        Outcome::Granted(granted)
    }
}

/// Returns the digest of a call. That of a request is computed as under the default policy.
fn digest(call: &v1::ReserveRequest) -> Option<Bytes> {
    let request = match call.fingerprint.as_ref()?.kind.as_ref()? {
        v1::fingerprint::Kind::Digest(digest) => return Some(digest.clone()),
        v1::fingerprint::Kind::Request(request) => request,
    };
    let lines = request.headers.iter().map(|header| (header.name.as_str(), &header.value[..]));
    let headers: Vec<_> = lines.chain([(":path", request.path.as_bytes())]).collect();
    let described =
        Request { method: &request.method, endpoint: &call.endpoint, headers: &headers, body: &request.body };
    let digest = fingerprint_v1(&described, Rules::default().selection());
    Some(Bytes::copy_from_slice(&if request.partial { partial_fingerprint(digest) } else { digest }))
}
