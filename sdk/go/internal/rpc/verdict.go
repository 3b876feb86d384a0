package rpc

import "slices"

// finding is the result of a look. If its connections differ, the greater one counts.
type finding int

const (
	foundRefused   finding = iota // Nothing listens at the address.
	foundSilent                   // Nothing has come from a node.
	foundUnhealthy                // A node has answered that it is cut off, or that its disk hangs.
	foundUnknown                  // This process lacks files or ports, or a node or a proxy has refused the request.
	foundHealthy
)

// peekAnswer is what a node has said to a Peek.
type peekAnswer int

const (
	notAsked                peekAnswer = iota
	answerMissing                      // The Peek was not sent, was lost or refused, or a proxy has answered it.
	answerInUse                        // The key is completed, running, lapsed or held.
	answerUnused                       // The key is unused, and its leader has confirmed that.
	answerUnusedOnHealthy              // The replica of a healthy node lacks the key.
	answerUnusedOnUnhealthy            // The replica of an unhealthy node lacks the key.
	answerUnavailable                  // The node cannot read its replica, and so cannot replay either.
)

// inquiry is the look at one address, and the answer of the node that it has found.
type inquiry struct {
	finding finding
	answer  peekAnswer
}

// facts is what the gate knows about one failed Reserve.
type facts struct {
	isOverload bool       // The Reserve has failed as overloaded.
	isHeard    bool       // A node has been heard since the Reserve began to fail.
	answer     peekAnswer // The result of stepAsk.
	addresses  int        // How many addresses may get calls.
	inquiries  []inquiry  // The results of stepLook so far.
	hasWaited  bool       // stepWait is done.
}

// step is the verdict, or what the gate has to do for one.
type step int

const (
	stepAsk   step = iota // Send a Peek to the node that was heard last.
	stepLook              // Inquire at all addresses, unless that has begun, and wait until one more inquiry ends.
	stepWait              // Wait until the time limit of a send has passed since any node was heard.
	stepOpen              // The request runs unprotected.
	stepClose             // The request does not run.
)

// decide returns the next step of the gate. It is a pure function, and the same in every SDK: the tests run the vectors
// in sdk/conformance/vectors/gate.json.
func decide(f facts) step {
	has := func(wanted peekAnswer) bool {
		return f.answer == wanted || slices.ContainsFunc(f.inquiries, func(i inquiry) bool { return i.answer == wanted })
	}
	mayAsk := f.isHeard && f.answer == notAsked
	isDead := !slices.ContainsFunc(f.inquiries, func(i inquiry) bool { return i.finding != foundRefused })
	switch {
	case has(answerInUse):
		return stepClose
	case has(answerUnused):
		return stepOpen
	case len(f.inquiries) == 0 && mayAsk:
		return stepAsk
	// The handshakes of a look would add to an overload. But a leader that cannot commit also refuses Reserves as
	// overloaded, because they pile up.
	case f.isOverload && f.answer != answerUnusedOnUnhealthy:
		return stepClose
	case len(f.inquiries) < f.addresses:
		return stepLook
	case slices.ContainsFunc(f.inquiries, inquiry.mayHaveResponse):
		return stepClose
	case slices.ContainsFunc(f.inquiries, func(i inquiry) bool { return i.finding.hasNode() }):
		return stepOpen
	// No new connection has reached a node. A proxy that drains, or is at its limit, still passes other calls.
	case mayAsk:
		return stepAsk
	case f.isHeard:
		return stepClose
	case isDead || f.hasWaited:
		return stepOpen
	default:
		return stepWait
	}
}

// hasNode reports whether a node has answered, which can be asked.
func (f finding) hasNode() bool { return f == foundHealthy || f == foundUnhealthy }

// mayHaveResponse allows for a balancer: the look may reach a healthy node that has the key, and the Peek one that is
// cut off.
func (i inquiry) mayHaveResponse() bool {
	switch i.finding {
	case foundUnhealthy:
		return i.answer == answerMissing
	case foundHealthy:
		return i.answer != answerUnusedOnHealthy
	default:
		return i.finding == foundUnknown
	}
}
