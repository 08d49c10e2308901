# A guest that fits into the boot sector and talks to others on its network.
#
# On each tick of the BIOS clock (18.2 a second) it sends a frame with its counter: to everybody as long as it has heard
# nobody, then only to the one that it heard last. Of each frame of its kind that it receives it prints, on the first
# serial port, who sent it and that one's counter. `caller.py` describes the frames and the lines.
#
# Its card is a virtio-net-pci, driven through the registers of the legacy interface (virtio 1.2, 4.1.4.8).
#
# Assemble:  as --32 -o caller.o caller.s && ld -m elf_i386 -Ttext 0x7C00 --oformat binary -o caller.bin caller.o

        .intel_syntax noprefix
        .code16

        .set BIOS_TICKS, 0x046C
        .set COM1, 0x03F8

        # A queue is its descriptors, the ring of those that are available, and on the next page the ring of those used.
        # The card says how many descriptors: 256 in QEMU 7.2, 1024 in 10.0. BP is where they end.
        # Receiving has its queue in segment 0x1000, sending in 0x2000.
        .set RECEIVE, 0x1000
        .set SEND, 0x2000
        .set AVAILABLE, 0
        .set USED, 0x1000
        .set BUFFER, 0x8000             # one in each segment: a header of 10 bytes, then the frame
        .set FRAME, BUFFER + 10
        .set FRAME_BYTES, 60

        # Registers of the card
        .set QUEUE_ADDRESS, 8
        .set QUEUE_SIZE, 12
        .set QUEUE_SELECT, 14
        .set QUEUE_NOTIFY, 16
        .set STATUS, 18
        .set MAC, 20

        .globl _start
_start:
        ljmp    0, offset begin
begin:
        xor     ax, ax
        mov     ds, ax
        mov     ss, ax
        mov     sp, 0x7C00
        cld

# Find the card, and let it read and write memory.
        mov     ax, 0xB102
        mov     cx, 0x1000
        mov     dx, 0x1AF4
        xor     si, si
        int     0x1A
        jc      no_card
        mov     ax, 0xB10A
        mov     di, 0x10
        int     0x1A
        and     cx, 0xFFFC
        mov     [card], cx
        mov     ax, 0xB10B
        mov     di, 4
        mov     cl, 7
        int     0x1A

# Both queues are empty memory; each has one buffer.
        mov     al, 0
        call    set_status
        mov     al, 3                   # acknowledged, and there is a driver
        call    set_status
        mov     bx, RECEIVE
        xor     ax, ax
        mov     ecx, 2 << 16 | 2048     # the card writes it
        call    queue
        mov     bx, SEND
        mov     ax, 1
        mov     ecx, FRAME_BYTES + 10
        call    queue
        mov     al, 7                   # the driver is ready
        call    set_status

# What is sent: to everybody, from this card's address.
        mov     di, FRAME
        mov     eax, -1
        stosd
        stosw
        mov     dx, [card]
        add     dx, MAC
        mov     cx, 6
0:      in      al, dx
        inc     dx
        stosb
        loop    0b
        mov     eax, [kind]
        stosd
        mov     si, offset boot_text
        call    print_text
        xor     ax, ax
        call    offer                   # the buffer for what arrives

main:
        sti
        hlt
look:
        mov     bx, RECEIVE
        mov     fs, bx
        mov     ax, fs:[bp + USED + 2]
        cmp     ax, fs:[bp + AVAILABLE + 2]
        jne     nothing                 # the buffer is still the card's
        mov     eax, fs:[FRAME + 12]
        cmp     eax, [kind]
        jne     taken
        mov     eax, fs:[FRAME + 6]     # answer to whom it came from
        mov     es:[FRAME], eax
        mov     cx, fs:[FRAME + 10]
        mov     es:[FRAME + 4], cx
        xchg    cl, ch
        bswap   eax                     # the last four bytes of the address, as people write them
        shl     eax, 16
        mov     ax, cx
        call    print_number
        mov     al, ' '
        call    put
        mov     eax, fs:[FRAME + 16]
        call    print_number
        mov     si, offset line_end
        call    print_text
taken:
        xor     ax, ax
        call    offer
        jmp     look
nothing:
        mov     eax, [BIOS_TICKS]
        cmp     eax, [ticks]
        je      main
        mov     [ticks], eax
        inc     dword ptr es:[FRAME + 16]
        mov     ax, 1
        call    offer
        jmp     main

no_card:
        mov     si, offset no_card_text
        call    print_text
1:      hlt
        jmp     1b

# Queue AX in segment BX, which becomes ES, with one buffer whose length and flags are ECX.
queue:
        mov     es, bx
        push    ax
        push    ecx
        xor     eax, eax
        xor     di, di
        mov     cx, (BUFFER + 2048) / 4
        rep     stosd
        pop     ecx
        pop     ax
        mov     dx, [card]
        add     dx, QUEUE_SELECT
        out     dx, ax
        sub     dx, QUEUE_SELECT - QUEUE_SIZE
        in      ax, dx
        imul    bp, ax, 16
        movzx   eax, bx
        shl     eax, 4
        mov     ax, BUFFER
        mov     es:[0], eax
        movzx   eax, cx
        mov     es:[8], eax
        shr     ecx, 16
        mov     es:[12], ecx
        movzx   eax, bx
        shr     eax, 8
        sub     dx, QUEUE_SIZE - QUEUE_ADDRESS
        out     dx, eax
        ret

# Give the buffer of queue AX to the card. ES is that of sending for good, and receiving is a segment below.
offer:
        mov     bx, es
        test    ax, ax
        jnz     2f
        sub     bx, SEND - RECEIVE
2:      mov     gs, bx
        inc     word ptr gs:[bp + AVAILABLE + 2]
        mov     dx, [card]
        add     dx, QUEUE_NOTIFY
        out     dx, ax
        ret

set_status:
        mov     dx, [card]
        add     dx, STATUS
        out     dx, al
        ret

# EAX in hexadecimal.
print_number:
        xchg    eax, ebx
        mov     cx, 8
3:      rol     ebx, 4
        mov     al, bl
        and     al, 0x0F
        cmp     al, 10
        sbb     al, 0x69
        das                             # 0 to 15 become "0" to "F"
        call    put
        loop    3b
        ret

# The text at SI.
print_text:
        lodsb
        test    al, al
        jz      4f
        call    put
        jmp     print_text
4:      ret

# AL to the serial port. A port that nobody empties loses the byte; the guest goes on.
put:
        push    cx
        push    ax
        mov     dx, COM1 + 5
        mov     cx, 1000
5:      in      al, dx
        test    al, 0x20
        loopz   5b
        pop     ax
        pop     cx
        mov     dx, COM1
        out     dx, al
        ret

boot_text:      .ascii "boot"
line_end:       .asciz "\r\n"
no_card_text:   .asciz "no card\r\n"

        .balign 4
ticks:          .long 0
card:           .word 0
kind:           .byte 0x88, 0xB5        # a type for local experiments (IEEE 802), and two bytes of our own
                .ascii "PC"

        .org    510
        .word   0xAA55
