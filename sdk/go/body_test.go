package holdfast

import "testing"

func TestTheBufferOfABodyGrowsWithWhatHasArrived(t *testing.T) {
	const size = 200_000
	for _, announced := range []int64{-1, 100, size, 1 << 40} {
		var read []byte
		allocated := 0
		for len(read) < size {
			grown := withRoom(read, announced)
			if cap(grown) > 4*len(read)+2048 {
				t.Fatalf("announced %d: room for %d bytes after %d have arrived", announced, cap(grown), len(read))
			}
			allocated += cap(grown)
			read = grown[:min(cap(grown), size)]
		}
		if allocated > 4*size || (announced == size && cap(read) != size+1) {
			t.Errorf("announced %d: %d bytes allocated, %d of them last", announced, allocated, cap(read))
		}
	}
}
