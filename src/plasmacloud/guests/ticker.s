# A guest that fits into the boot sector and counts on its disk.
#
# On each tick of the BIOS clock (18.2 a second) it writes a counter to its disk, first into a ring log, then into a state
# sector, and prints T<counter> on the first serial port only when both writes were acknowledged. Started again, it goes
# on from the state. What is on the disk therefore says whether a tick was lost, and whether two copies ran at once.
# `ticker.py` describes the layout of the disk. Press the power button (ACPI), and it powers off after a whole tick.
#
# Assemble:  as --32 -o ticker.o ticker.s && ld -m elf_i386 -Ttext 0x7C00 --oformat binary -o ticker.bin ticker.o

        .intel_syntax noprefix
        .code16

        .set MAGIC, 0x4B434954          # "TICK"
        .set STATE_LBA, 1
        .set RING_LBA, 16
        .set RING_SECTORS, 1008

        # Of a sector, in the order on the disk. The exclusive or of all six is 0.
        .set SECTOR, 0x8000             # what is written next
        .set magic, SECTOR
        .set counter, SECTOR + 4
        .set boots, SECTOR + 8
        .set ticks, SECTOR + 12
        .set check, SECTOR + 16
        .set foreign, SECTOR + 20       # ticks at which the state had been written by somebody else
        .set WORDS, 6

        .set LAST, 0x8200               # the state as this guest wrote it last
        .set SEEN, 0x8400               # the state as it was found on the disk

        .set STACK, 0x7000
        .set BIOS_DATA_SEGMENT, 0xE000
        .set BIOS_DATA_START, 0x8000    # up to the end of the segment
        .set BIOS_TICKS, 0x046C
        .set COM1, 0x03F8
        .set PM1_STATUS, 0x0600         # where SeaBIOS puts the ACPI registers of both of QEMU's PC machines
        .set PM1_ENABLE, 0x0602
        .set PM1_CONTROL, 0x0604
        .set POWER_BUTTON, 0x0100
        .set SLEEP_S5, 0x2000

        .globl _start
_start:
        ljmp    0, offset begin
begin:
        xor     eax, eax

# QEMU's emulator checks every write to a page from which it has translated code. SeaBIOS keeps its stack and variables
# where its start-up code was, so those checks would be most of this guest's CPU time. Rewriting that memory with its
# own content makes QEMU discard the translations. This program's stack and data are off its own page for that reason.
        push    BIOS_DATA_SEGMENT
        pop     ds
        mov     bx, BIOS_DATA_START
7:      or      [bx], eax
        add     bx, 4
        jnz     7b

        mov     ds, ax
        mov     es, ax
        mov     ss, ax
        mov     sp, STACK
        mov     [drive], dl
        mov     dx, PM1_ENABLE
        mov     ax, POWER_BUTTON
        out     dx, ax

# Go on from the state on the disk, as the next boot. A disk without one is new: all its words are 0.
boot:
        call    next_tick
        call    read_state
        jc      boot
        mov     si, SEEN
        mov     cx, WORDS
        xor     ebx, ebx
0:      lodsd
        xor     ebx, eax
        loop    0b
        test    ebx, ebx
        jnz     refuse
        mov     si, SEEN
        mov     di, SECTOR
        call    copy
        mov     eax, [BIOS_TICKS]
        mov     [ticks], eax
        mov     dword ptr [magic], MAGIC
        inc     dword ptr [boots]
        call    write_state
        jc      boot
        mov     si, offset boot_text
        mov     eax, [boots]
        call    print

tick:
        call    next_tick
        inc     dword ptr [counter]
        mov     eax, [counter]          # the ring first: the state never says more than the ring holds
        xor     edx, edx
        mov     ecx, RING_SECTORS
        div     ecx
        lea     eax, [edx + RING_LBA]
        call    write
        jc      failed
        call    read_state
        jc      failed
        mov     si, SEEN                # is it what this guest wrote last?
        mov     di, LAST
        cmp     dword ptr [di], 0       # after a failure nobody knows
        je      alone
        mov     cx, WORDS
        repe cmpsd
        je      alone
        mov     eax, [SEEN + 20]
        inc     eax
        mov     [foreign], eax
        mov     si, offset foreign_text
        mov     eax, [counter]
        call    print
alone:
        call    write_state
        jc      failed
        mov     si, offset tick_text
        mov     eax, [counter]
        call    print
        jmp     tick
failed:                                 # `transfer` has said so; the next tick tries the same counter again
        dec     dword ptr [counter]
        mov     dword ptr [LAST], 0
        jmp     tick

refuse:                                 # to go on from a state that is none
        mov     si, offset damaged_text
        call    print
        call    next_tick
        jmp     refuse

# Wait for the next tick of the BIOS clock, and note it. Power off when the button was pressed.
next_tick:
        mov     dx, PM1_STATUS
        in      ax, dx
        test    ah, POWER_BUTTON >> 8
        jz      1f
        mov     dx, PM1_CONTROL
        mov     ax, SLEEP_S5
        out     dx, ax
1:      sti
        hlt
        mov     eax, [BIOS_TICKS]
        cmp     eax, [ticks]
        je      1b
        mov     [ticks], eax
        ret

# The state from the disk to SEEN. Carry: it could not be read.
read_state:
        mov     ah, 0x42
        mov     bx, SEEN
        mov     ecx, STATE_LBA
        jmp     transfer

# SECTOR to the state on the disk, and to LAST. Carry: no answer, or a refusal.
write_state:
        mov     eax, STATE_LBA
        call    write
        mov     si, SECTOR
        mov     di, LAST

copy:                                   # a sector's words from SI to DI; leaves the flags alone
        mov     cx, WORDS
        rep movsd
        ret

# SECTOR, with its check, to sector EAX of the disk. Carry: no answer, or a refusal.
write:
        mov     ecx, eax
        mov     eax, [magic]
        xor     eax, [counter]
        xor     eax, [boots]
        xor     eax, [ticks]
        xor     eax, [foreign]
        mov     [check], eax
        mov     ax, 0x4300
        mov     bx, SECTOR

# One sector between address BX and sector ECX of the disk. AH: 0x42 reads, 0x43 writes.
transfer:
        push    ds                      # the disk address packet, from its end; DS is 0
        push    ds
        push    ecx
        push    ds
        push    bx
        push    1                       # sectors
        push    16                      # the packet's size
        mov     si, sp
        mov     dl, [drive]
        int     0x13
        lea     sp, [si + 16]           # keeps the carry flag
        jnc     2f
        mov     si, offset error_text
        mov     eax, [counter]
        call    print
        stc
2:      ret

# The text at SI, EAX in hexadecimal, a new line.
print:
        xchg    eax, ebx
3:      lodsb
        test    al, al
        jz      4f
        call    put
        jmp     3b
4:      mov     cx, 8
5:      rol     ebx, 4
        mov     al, bl
        and     al, 0x0F
        cmp     al, 10
        sbb     al, 0x69
        das                             # 0 to 15 become "0" to "F"
        call    put
        loop    5b
        mov     al, '\r'
        call    put
        mov     al, '\n'

# AL to the serial port. A port that nobody empties loses the byte; the guest goes on.
put:
        push    cx
        push    ax
        mov     dx, COM1 + 5
        mov     cx, 1000
6:      in      al, dx
        test    al, 0x20
        loopz   6b
        pop     ax
        pop     cx
        mov     dx, COM1
        out     dx, al
        ret

tick_text:    .asciz "T"
damaged_text: .asciz "damaged state "
boot_text:    .asciz "boot "
error_text:   .asciz "disk failed after "
foreign_text: .asciz "second copy at "

drive:        .byte 0

        .org    510
        .word   0xAA55
