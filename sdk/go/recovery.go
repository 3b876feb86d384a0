package holdfast

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"iter"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

// Lookup returns the record of a key, or [ErrNotFound]. It changes nothing.
func (c *Client) Lookup(ctx context.Context, tenant, key string) (*pb.Record, error) {
	request := &pb.LookupRequest{Tenant: cmp.Or(tenant, c.tenant), Key: key}
	answer, err := c.call(ctx, request.Tenant, key, &pb.SessionCall{Call: &pb.SessionCall_Lookup{Lookup: request}})
	switch response := answer.GetLookup(); {
	case err != nil:
		return nil, err
	case response == nil:
		return nil, unknownAnswer()
	case response.Record == nil:
		return nil, ErrNotFound
	default:
		return response.Record, nil
	}
}

// Keys lists a tenant's keys in one state, or in all if that is unspecified. An error ends the list.
//
// Keys that a policy holds have the state KEY_STATE_OUTCOME_UNKNOWN. KEY_STATE_HELD is an error: for the keys in
// progress, use [Client.KeysInProgress].
func (c *Client) Keys(ctx context.Context, tenant string, state pb.KeyState) iter.Seq2[*pb.KeySummary, error] {
	if state == pb.KeyState_KEY_STATE_HELD {
		return func(yield func(*pb.KeySummary, error) bool) {
			yield(nil, errors.New("holdfast: the filter KEY_STATE_HELD is gone: call KeysInProgress for the keys that are in_progress, "+
				"or pass KEY_STATE_OUTCOME_UNKNOWN for those that are held for an operator, as outcome_unknown"))
		}
	}
	return c.keys(ctx, tenant, state)
}

// KeysInProgress lists a tenant's keys whose attempt is running. An error ends the list.
func (c *Client) KeysInProgress(ctx context.Context, tenant string) iter.Seq2[*pb.KeySummary, error] {
	return c.keys(ctx, tenant, pb.KeyState_KEY_STATE_HELD)
}

func (c *Client) keys(ctx context.Context, tenant string, state pb.KeyState) iter.Seq2[*pb.KeySummary, error] {
	return func(yield func(*pb.KeySummary, error) bool) {
		request := &pb.ListKeysRequest{Tenant: cmp.Or(tenant, c.tenant), State: state}
		for {
			var page pb.ListKeysResponse
			if failure := c.cluster.Invoke(ctx, "Queries/ListKeys", request, &page); failure != nil {
				yield(nil, errorOf(ctx, failure))
				return
			}
			for _, key := range page.Keys {
				if !yield(key, nil) {
					return
				}
			}
			if request.After = page.Next; page.Next == "" {
				return
			}
		}
	}
}

// Claim gives a worker a key that has lapsed or whose outcome is unknown, or returns [ErrNotClaimable].
func (c *Client) Claim(ctx context.Context, tenant, key, worker string) (*Grant, error) {
	request := &pb.ClaimRequest{Tenant: cmp.Or(tenant, c.tenant), Key: key, Worker: worker, Nonce: []byte(rand.Text())}
	answer, err := c.call(ctx, request.Tenant, key, &pb.SessionCall{Call: &pb.SessionCall_Claim{Claim: request}})
	switch response := answer.GetClaim(); {
	case err != nil:
		return nil, err
	case response.GetClaimed().GetGrant() != nil:
		return c.newGrant(request.Tenant, key, response.GetClaimed().Grant, answer.Sent), nil
	case response.GetNotClaimable() != nil:
		return nil, ErrNotClaimable
	case response.GetLimited() != nil:
		return nil, limited(response.GetLimited())
	default:
		return nil, unknownAnswer()
	}
}

// ResolveNotExecuted records the verdict that no attempt up to last was executed, and that none will be. It returns
// [ErrStale] if there is a later one, and needs the role operator.
func (c *Client) ResolveNotExecuted(ctx context.Context, last Attempt, actor, reason string) error {
	request := &pb.ResolveRequest{
		Tenant: last.Tenant, Key: last.Key, Actor: actor, Reason: reason,
		Fencing: &pb.FencingToken{Epoch: last.Fencing.Epoch, Sequence: last.Fencing.Sequence},
		Verdict: &pb.ResolveRequest_NotExecuted{NotExecuted: &pb.NotExecuted{}},
	}
	answer, err := c.call(ctx, last.Tenant, last.Key, &pb.SessionCall{Call: &pb.SessionCall_Resolve{Resolve: request}})
	return errorOfChange(err, answer.GetResolve().GetResolved() != nil, answer.GetResolve().GetStaleToken())
}
