// Package blake2b computes 16-byte BLAKE2b digests (RFC 7693) with a personalization string.
//
// It exists because golang.org/x/crypto/blake2b cannot set the personalization, which ids from names require.
package blake2b

import (
	"encoding/binary"
	"math/bits"
)

const (
	blockBytes  = 128
	digestBytes = 16
	rounds      = 12
)

var initialState = [8]uint64{
	0x6a09e667f3bcc908, 0xbb67ae8584caa73b, 0x3c6ef372fe94f82b, 0xa54ff53a5f1d36f1,
	0x510e527fade682d1, 0x9b05688c2b3e6c1f, 0x1f83d9abfb41bd6b, 0x5be0cd19137e2179,
}

// schedule is the order in which each round reads the words of a block.
var schedule = [10][16]uint8{
	{0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15},
	{14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3},
	{11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4},
	{7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8},
	{9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13},
	{2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9},
	{12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11},
	{13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10},
	{6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5},
	{10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0},
}

// lanes lists the four state words that each step of a round mixes: first the columns, then the diagonals.
var lanes = [8][4]uint8{
	{0, 4, 8, 12}, {1, 5, 9, 13}, {2, 6, 10, 14}, {3, 7, 11, 15},
	{0, 5, 10, 15}, {1, 6, 11, 12}, {2, 7, 8, 13}, {3, 4, 9, 14},
}

// Sum128 returns the unkeyed digest of data. The personalization has at most 16 bytes.
func Sum128(data []byte, personalization string) (digest [digestBytes]byte) {
	var padded [16]byte
	copy(padded[:], personalization)
	state := initialState
	state[0] ^= 0x01010000 | digestBytes // A fanout and a depth of 1 select sequential hashing.
	state[6] ^= binary.LittleEndian.Uint64(padded[:8])
	state[7] ^= binary.LittleEndian.Uint64(padded[8:])
	for hashed, isLast := 0, false; !isLast; {
		var block [blockBytes]byte
		hashed += copy(block[:], data[hashed:])
		isLast = hashed == len(data)
		compress(&state, &block, uint64(hashed), isLast)
	}
	binary.LittleEndian.PutUint64(digest[:8], state[0])
	binary.LittleEndian.PutUint64(digest[8:], state[1])
	return digest
}

func compress(state *[8]uint64, block *[blockBytes]byte, hashedBytes uint64, isLast bool) {
	var work [16]uint64
	copy(work[:8], state[:])
	copy(work[8:], initialState[:])
	work[12] ^= hashedBytes
	if isLast {
		work[14] = ^work[14]
	}
	for round := 0; round < rounds; round++ {
		order := &schedule[round%len(schedule)]
		for step, lane := range lanes {
			a, b, c, d := &work[lane[0]], &work[lane[1]], &work[lane[2]], &work[lane[3]]
			for half, rotations := range [2][2]int{{32, 24}, {16, 63}} {
				*a += *b + binary.LittleEndian.Uint64(block[8*order[2*step+half]:])
				*d = bits.RotateLeft64(*d^*a, -rotations[0])
				*c += *d
				*b = bits.RotateLeft64(*b^*c, -rotations[1])
			}
		}
	}
	for index := range state {
		state[index] ^= work[index] ^ work[index+8]
	}
}
