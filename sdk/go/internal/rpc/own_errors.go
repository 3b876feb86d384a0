package rpc

import (
	"errors"
	"net"
	"os"
	"slices"
	"strings"
	"syscall"
)

// No file, buffer or memory is free. The numbers are WSAEMFILE and WSAENOBUFS of Windows.
var shortages = []syscall.Errno{syscall.EMFILE, syscall.ENFILE, syscall.ENOBUFS, syscall.ENOMEM, 10_024, 10_055}

// causedByProcess reports whether a connection has failed for a reason that says nothing about the store.
func causedByProcess(err error) bool {
	if lookup, ok := errors.AsType[*net.DNSError](err); ok {
		// A resolver without a free file keeps only the text of that error, or reports an unknown name.
		return slices.ContainsFunc(shortages, func(e syscall.Errno) bool { return strings.Contains(lookup.Err, e.Error()) }) ||
			lacksFiles()
	}
	if dial, ok := errors.AsType[*net.OpError](err); ok && errors.Is(err, syscall.EADDRNOTAVAIL) {
		// No port is free. But so does a connection to localhost end on a machine without IPv6.
		address, ok := dial.Addr.(*net.TCPAddr)
		return ok && address.IP.To4() != nil
	}
	return isShortage(err)
}

// isConnectionRefused reports whether nothing listens at an address. The number is WSAECONNREFUSED of Windows.
func isConnectionRefused(err error) bool {
	return errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, syscall.Errno(10_061))
}

func lacksFiles() bool {
	file, err := os.Open(os.DevNull)
	if err == nil {
		file.Close()
	}
	return isShortage(err)
}

func isShortage(err error) bool {
	number, ok := errors.AsType[syscall.Errno](err)
	return ok && slices.Contains(shortages, number)
}
