//go:build !linux

package holdfasttest

import "syscall"

func endWithParent() *syscall.SysProcAttr { return nil }
