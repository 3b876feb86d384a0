package holdfast

import "net/http"

// judgement is what the response of an HTTP handler means for its key, unless the handler sets a disposition.
type judgement struct {
	disposition Disposition
	// The type of a gRPC-Web response whose status is still to be read from its body, or "".
	unreadWebType string
}

// judge is called when a response begins. outer has the headers from before the handler.
func (r rules) judge(status int, header, outer http.Header, body *upload) judgement {
	// The retry with the whole body would get the answer to half of it, for as long as the key is kept. And an
	// importer has had effects by then, even if its 5xx have none.
	if body.brokeBefore(status) {
		return judgement{disposition: r.dispositionOfUnknownEffect()}
	}
	j, kind := judgement{disposition: r.dispositionOfStatus(status)}, webTypeOf(status, header)
	if kind == "" {
		return j
	}
	if code, ok := webCodeOfHeader(header); ok {
		j.disposition = r.dispositionOfWebCall(code)
	} else if !isCompressed(header, outer) {
		j.unreadWebType = kind
	}
	return j
}

// judgeBody is called if the whole body of the response is known.
func (r rules) judgeBody(j judgement, body []byte) judgement {
	if j.unreadWebType == "" {
		return j
	}
	if code, ok := webCodeOfBody(j.unreadWebType, body); ok {
		j.disposition = r.dispositionOfWebCall(code)
	}
	return judgement{disposition: j.disposition}
}
